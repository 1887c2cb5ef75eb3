"""What a step stores, and how later runs find and decode it.

Read `history` first.
"""
