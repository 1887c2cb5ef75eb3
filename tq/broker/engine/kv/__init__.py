"""The key-value store outside the state machine: requests, reads, watches and expiry."""
