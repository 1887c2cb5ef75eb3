"""The channels of the kombu transport: routing, and consuming under `celery worker`."""
