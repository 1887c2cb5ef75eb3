"""Runs a Celery application under `tq-worker`."""
