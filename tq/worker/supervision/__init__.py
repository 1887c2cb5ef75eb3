"""Runs workers as child processes: `--processes`, `--dev` and `--init`."""
