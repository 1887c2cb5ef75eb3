"""The last week's throughput, run times and releases; see "History" in the engine's `DESIGN.md`."""
