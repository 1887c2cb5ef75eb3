"""What tq reads from CPython's internals, and the locks that must survive a fork or a stop."""
