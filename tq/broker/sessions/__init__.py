"""The sessions package."""
