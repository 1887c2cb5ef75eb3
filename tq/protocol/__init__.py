"""The TCP wire protocol, implemented without I/O."""
