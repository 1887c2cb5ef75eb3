"""Executors run handlers on an event loop, in threads or in child processes."""
