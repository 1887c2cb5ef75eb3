"""Runs workers as child processes: `--processes` and `--dev`."""
