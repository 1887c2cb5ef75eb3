"""Pydantic models of request bodies, parameters and responses."""
