"""The scenarios of `tests/sim/pysyncobj_defects`, run against tq and paired with them by number (t1-t23)."""
