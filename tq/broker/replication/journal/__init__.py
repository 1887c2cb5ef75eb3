"""Durable storage for log entries and Raft's hard state."""
