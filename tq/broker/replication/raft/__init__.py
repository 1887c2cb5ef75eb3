"""The raft package."""
