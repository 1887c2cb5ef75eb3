"""Repeatedly kill a loaded broker and verify every acknowledged write.

`python -m tests.faults.crash --kills 300` runs the campaign, and `test_crash` a short one. SIGKILL leaves the
page cache intact; the storage tests cover the loss of unsynced writes.
"""
