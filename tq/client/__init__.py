"""Blocking and async clients."""
