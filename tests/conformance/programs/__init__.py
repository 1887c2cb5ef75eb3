"""The same tasks and the same sender in each language."""
