"""Tests of the benchmarks' reporting."""
