"""The values that an operation gets: a replay compares them, and restores what a step changed in them.

`given` lists them, `digests` describes them, `changes` notices a step's changes, and `edits` stores those.
"""
