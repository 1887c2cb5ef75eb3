"""Automatic concurrency, and the advice to use it. `tq/worker/DESIGN.md` describes the parts."""
