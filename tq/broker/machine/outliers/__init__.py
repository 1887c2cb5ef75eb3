"""Holds a worker that fails what the others complete. See "Held workers" in `../DESIGN.md`."""
