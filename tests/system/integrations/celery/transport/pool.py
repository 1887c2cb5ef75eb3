"""A pool that Celery does not know by name. It is imported before the application."""

from celery.concurrency import thread


class Pool(thread.TaskPool):
    pass
