"""The durable, ordered log: local for a single broker, Raft for a cluster."""
