"""Handlers of the requests about tasks, flow control and workers."""
