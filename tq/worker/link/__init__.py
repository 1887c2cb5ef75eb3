"""A worker's sessions with the broker: connection, heartbeats, results and prefetch."""
