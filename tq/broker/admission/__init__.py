"""Protects the broker's resources: queue depth, connections, disk space and memory."""
