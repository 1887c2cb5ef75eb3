"""Deterministic simulation of a cluster, with virtual time, network and disks. See `python -m tests.sim -h`.

A seed determines everything. `schedule` draws the faults and `nemesis` injects them. `invariants` are checked
during a `run` and `checker` at its end. `campaign` runs many seeds and `shrink` minimises a failure.

The Raft core, journal, codec, engine components, state machine and membership rules are production code. The
driver loop (`hardened`), database, store, snapshots and network are simulated. `ablations` disables each
safeguard in turn to show that a check detects its absence.
"""
