"""Runs the Raft core on an event loop, with membership changes, snapshots, cluster time and versions."""
