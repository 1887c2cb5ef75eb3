"""Writes a Python App's tasks out as typed tasks for the TypeScript SDK."""
