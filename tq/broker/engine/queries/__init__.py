"""The queries package."""
