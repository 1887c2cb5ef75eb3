"""Celery on tq: a kombu transport, a result backend and an adapter for `tq-worker`.

See docs/integrations/celery.md.

Entry points and settings name `register`, `loader`, `transport` and `backend`, so these modules cannot move.

kombu imports this package in every program where tq is installed, so this file must import nothing.
"""
