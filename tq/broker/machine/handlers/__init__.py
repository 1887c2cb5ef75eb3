"""The handlers package."""
