"""Orders a task's branches, so that a replay gives them their outcomes as the first run did.

Read `sequencer` first.
"""
