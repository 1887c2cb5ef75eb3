"""Command handlers. Each module exports a HANDLERS table, which `machine` merges."""
