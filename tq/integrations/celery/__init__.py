"""Celery on tq: a kombu transport, a result backend and an adapter for `tq-worker`. See docs/celery.md.

kombu imports this package in every program where tq is installed, so this file must import nothing.
"""
