"""`make demo`: run a job on a broker and two workers, inject failures and verify every result."""
