"""Decides when a delivered task starts, and tracks its attempt until it has a result."""
