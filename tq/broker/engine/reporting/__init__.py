"""Metrics, statistics, events, health and log lines."""
