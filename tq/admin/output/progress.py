"""A progress bar on stderr, on terminals only."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def progress(text: str, total: int | None) -> Iterator[Callable[..., None]]:
    """Yield a function that advances the bar, and may take a new total. `total` is None if unknown."""
    if not sys.stderr.isatty():
        yield lambda step, total=None: None
        return
    from rich.console import Console
    from rich.progress import Progress

    with Progress(console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(text, total=total)
        yield lambda step, total=None: bar.update(task, advance=step, total=total)
