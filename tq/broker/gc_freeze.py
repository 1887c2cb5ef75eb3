"""Keeps the garbage collector from scanning a program's own modules, which live until it exits.

Those scans take about a fifth of the time that a program needs to start and to exit. Only the broker and its
offline tool use this, because the other programs may share their process with an application.
"""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager

TOOL_THRESHOLD = 100_000
"""The number of new objects between two collections in a tool. Its imports create fewer."""


@contextmanager
def importing_program() -> Iterator[None]:
    """Pause the collector, and then exempt all objects from it."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()


def run_tool(main: Callable[[], int]) -> int:
    """Call the main function of a short-lived process, which must exit afterwards."""
    gc.set_threshold(TOOL_THRESHOLD)
    exit_code = main()
    gc.freeze()
    return exit_code
