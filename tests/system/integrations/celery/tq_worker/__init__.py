"""Celery applications under `tq-worker`."""
