"""Benchmarks of chains, groups and durable steps, and their fault campaign."""
