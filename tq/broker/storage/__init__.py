"""The ordered key-value store (on RocksDB or in memory) and the data directory."""
