"""Tests of API keys, permissions, rate limits and TLS."""
