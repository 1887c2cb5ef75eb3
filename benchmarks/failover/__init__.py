"""Compare with the last release what the loss of a leader costs. Needs root and `make hosts typescript`.

`__main__` reports the pauses that `pauses` measures. `elections` times elections beside the clients of
`waiters`. Both use `sides` to give each version a deployment from `tq-admin init`, with TLS and API keys.
"""
