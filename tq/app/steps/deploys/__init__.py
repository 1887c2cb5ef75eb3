"""Compares a run with its saved history, and parks a task that the code cannot replay.

Read `verdicts` first.
"""
