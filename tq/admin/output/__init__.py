"""Formats command results as tables, JSON or YAML."""
