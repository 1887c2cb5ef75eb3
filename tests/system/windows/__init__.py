"""`make test-windows`: tests on Linux drive tq's programs on Windows' Python, under Wine."""
