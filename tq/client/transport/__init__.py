"""Connections and connection pools, for asyncio and for threads."""
