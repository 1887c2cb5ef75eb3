"""Workflows on real processes that are killed."""
