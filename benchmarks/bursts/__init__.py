"""Compare with the last release what a burst of large sends does to three nodes, and to another client.

`__main__` reports what `turn` measures in each tree. `senders` and `senders.mjs` send the bursts, and
`handlers` is the worker's App.
"""
