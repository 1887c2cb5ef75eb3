"""Authenticated TCP connections between cluster nodes."""
