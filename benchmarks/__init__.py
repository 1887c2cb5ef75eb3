"""Benchmarks: `python -m benchmarks.run [NAME ...] [--quick]`, or `make bench` for all."""
