"""Finds the source lines that leak memory, by tracing this process's allocations for a while.

A running task holds memory too, but not a growing amount. So a line counts only if the least that it held in
the second half of the time is well above the least that it held in the first.
"""

import gc
import threading
import time
import tracemalloc
from collections import Counter
from collections.abc import Callable

from tq.app.interpreter.asyncio_internals import Frame
from tq.clock import sleep_interruptibly
from tq.messages.profiles import ProfilePlace, merged
from tq.worker.diagnostics.places import line_of

FRAMES_MAX = 12
"""The frames that are kept of each allocation, to find the application's among them."""
SNAPSHOTS_PER_HALF = 3
GROWTH_MIN = 1.5
BYTES_MIN = 16 * 1024
"""The least growth that is reported. Caches and buffers settle by less."""

_TRACING = threading.Lock()


def trace_memory(duration_ms: int, on_lines: Callable[[list[ProfilePlace]], object]) -> None:
    """Trace in a new thread, which then calls `on_lines`. A process that is tracing already finds nothing."""

    def trace() -> None:
        lines: list[ProfilePlace] = []
        try:
            if _TRACING.acquire(blocking=False):
                try:
                    lines = _find_growth(duration_ms / 1000)
                finally:
                    _TRACING.release()
        finally:
            on_lines(lines)

    threading.Thread(target=trace, name="tq-memory-profile", daemon=True).start()


def _find_growth(duration_s: float) -> list[ProfilePlace]:
    was_tracing = tracemalloc.is_tracing()  # the application's own tracing goes on afterwards
    began_s = time.monotonic()
    held: list[Counter[ProfilePlace]] = []
    if not was_tracing:
        tracemalloc.start(FRAMES_MAX)
    try:
        for number in range(1, 2 * SNAPSHOTS_PER_HALF + 1):
            sleep_interruptibly(
                max(0.0, began_s + duration_s * number / (2 * SNAPSHOTS_PER_HALF) - time.monotonic())
            )
            held.append(_count_bytes())
    finally:
        if not was_tracing:
            tracemalloc.stop()
    found = []
    for place in held[-1]:
        early = min(each[place] for each in held[:SNAPSHOTS_PER_HALF])
        late = min(each[place] for each in held[SNAPSHOTS_PER_HALF:])
        if late >= max(BYTES_MIN, GROWTH_MIN * early):
            found.append(place._replace(amount=held[-1][place]))
    return list(merged(found))


def _count_bytes() -> Counter[ProfilePlace]:
    gc.collect()  # garbage that awaits the collector is no leak
    held: Counter[ProfilePlace] = Counter()
    for statistic in tracemalloc.take_snapshot().statistics("traceback"):
        frames = [Frame(each.filename, each.lineno, "") for each in statistic.traceback]
        if all(each.path not in (__file__, tracemalloc.__file__) for each in frames):
            held[line_of(frames, 0)] += statistic.size
    return held
