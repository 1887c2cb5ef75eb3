"""Logging, tracing and the metrics endpoint, shared by brokers and workers."""
