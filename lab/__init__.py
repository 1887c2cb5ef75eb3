"""Run real brokers, workers and servers as subprocesses, for tests, benchmarks and the demo."""
