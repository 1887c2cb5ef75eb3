"""Durable agents with pydantic-ai. No test calls a model provider."""
