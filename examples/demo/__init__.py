"""`make demo`: run a job on three brokers and two workers, inject failures and verify every result."""
