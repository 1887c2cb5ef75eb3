"""Compare reads of a waiting function's state. docs/project/benchmarks.md describes the method."""
