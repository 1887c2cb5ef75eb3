"""Keeps Python's garbage collector from scanning the state of many durable runs again and again."""

import gc

OBJECTS_PER_RUN = 200
"""About how many objects a durable run keeps until it ends. They are freed without the collector."""
EXTRA_OBJECTS_MAX = 50_000
DEFAULT_THRESHOLD = 2_000
"""Python's own number of new objects after which it collects."""


class CollectionThreshold:
    """Raises the collector's threshold by the objects of the durable runs in progress.

    A threshold that the application has set is left alone.
    """

    def __init__(self) -> None:
        self._threshold = DEFAULT_THRESHOLD

    def fit_to(self, runs: int) -> None:
        if gc.get_threshold()[0] == self._threshold:
            self._threshold = DEFAULT_THRESHOLD + min(runs * OBJECTS_PER_RUN, EXTRA_OBJECTS_MAX)
            gc.set_threshold(self._threshold)
