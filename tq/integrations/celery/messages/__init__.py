"""Celery messages as tq tasks: their payload, their submission and their revocation."""
