"""Raft without I/O. Ids such as M4 or ID1 refer to the safeguards table in `replication/DESIGN.md`."""
