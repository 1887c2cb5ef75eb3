"""A helper process that keeps the worker's leases while a task holds the GIL. See the worker's DESIGN.md."""
