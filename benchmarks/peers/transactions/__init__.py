"""Compare `once.step` with DBOS's transactions. docs/project/benchmarks.md describes the method."""
