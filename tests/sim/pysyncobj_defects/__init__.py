"""Deterministic reproductions of the defects of unmodified pysyncobj 0.3.17. `make sim` runs them.

Each test asserts the defect. If one fails, the library has changed and needs a new review.
"""
