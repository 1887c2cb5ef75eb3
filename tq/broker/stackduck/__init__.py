"""The stackduck package."""
