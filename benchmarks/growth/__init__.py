"""What each operation costs in a usual state and in one ten times as large. See `__main__`."""
