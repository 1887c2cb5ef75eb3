"""The code that runs around a handler, in any executor."""
