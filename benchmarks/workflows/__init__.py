"""The workflows that the benchmarks run, and their fault campaign."""
