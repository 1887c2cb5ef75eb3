"""The broker's Prometheus metrics."""
