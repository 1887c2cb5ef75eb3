"""The state of one run: its operations, how far it has replayed, and what has failed.

Read `replay` first.
"""
