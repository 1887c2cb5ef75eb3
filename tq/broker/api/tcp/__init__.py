"""The server for tq's native TCP protocol."""
