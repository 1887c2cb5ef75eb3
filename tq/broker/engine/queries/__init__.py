"""Reads of tasks and dead letters, which bypass the log."""
