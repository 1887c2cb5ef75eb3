"""The recovery package."""
