"""Example programs. Run them from a checkout."""
