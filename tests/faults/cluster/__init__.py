"""Fault injection against real clusters, verifying every acknowledged write.

`python -m tests.faults.cluster.chaos --minutes N` runs the campaign, and `test_chaos` a short one. The
simulator (`tests.sim`) covers far more schedules; this covers real processes, sockets, disks and clocks.
"""
