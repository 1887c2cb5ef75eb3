"""RocksDB wrapper for the store and the journal. It detects the loss of any synced write."""
