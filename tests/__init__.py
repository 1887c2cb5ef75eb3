import gc

# Most processes that load test code spend their short lives on imports, which each collection scans again.
gc.set_threshold(10_000)
