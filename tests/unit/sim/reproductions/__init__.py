"""Deterministic reproductions of pysyncobj 0.3.17 defects, each paired by number (t1-t23) with a test of tq.

The tests of the bare library assert the defect. If one fails, the library has changed and needs a new review.
"""
