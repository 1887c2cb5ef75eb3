"""Gathers the application's own prometheus-client metrics from all of a worker's processes.

Each process sends snapshots of its default registry to its parent, which merges them. The library's
multiprocess mode would change how the application's metrics behave, and leave a file for every process.
"""

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import cache
from typing import NamedTuple, TypeAlias

import msgpack

from tq.telemetry.logs import get_logger

log = get_logger("worker")

SNAPSHOT_BYTES_MAX = 4 * 1024**2
INTERVAL_S_MIN = 1.0
PAUSE_FACTOR = 50
"""The pause after collecting the application's metrics, as a multiple of the time that it took."""
COLLECT_WAIT_S = 2.0
"""How long a scrape waits for the application's collectors, before it uses the previous snapshot."""
PROCESS_LABEL = "tq_process"
_SUMMED_TYPES = ("counter", "histogram", "summary")

Series: TypeAlias = tuple[str, tuple[tuple[str, str], ...]]
"""A sample's name and labels."""


class Family(NamedTuple):
    """One of the application's metrics, as gathered from one process.

    is_summed: it counts events in one process. Any other has a series for each process.
    """

    name: str
    documentation: str
    type: str
    unit: str
    is_summed: bool
    samples: dict[Series, float]


class AppMetrics:
    """The metrics of this process and of its children. Use it on the main loop.

    latest: the last merged snapshot.
    """

    def __init__(self) -> None:
        self.latest = b""
        self._children: dict[object, tuple[str, bytes]] = {}
        self._ended = b""
        """The summed metrics of the children that have exited, kept so that no counter falls."""
        self._merging: asyncio.Task[None] | None = None

    def update(self, child: object, name: str, snapshot: bytes) -> None:
        if snapshot:
            self._children[child] = name, snapshot

    def remove(self, child: object) -> None:
        if (last := self._children.pop(child, None)) is not None:
            families = unpack(self._ended) + [each for each in unpack(last[1]) if each.is_summed]
            self._ended = _pack(_merged(families))

    async def collect(self) -> bytes:
        """Return a new snapshot. The application's collectors run in a thread, one collection at a time."""
        if self._merging is None or self._merging.done():
            self._merging = asyncio.create_task(self._merge())
        _, late = await asyncio.wait([self._merging], timeout=COLLECT_WAIT_S)
        if late:
            _warn_once(f"a collector takes more than {COLLECT_WAIT_S:.0f} s, so they are out of date")
        return self.latest

    async def _merge(self) -> None:
        """Collect the metrics in a thread.

        The thread is a daemon, so that a collector cannot keep the process from exiting.
        """
        result: Future[bytes] = Future()
        result.set_running_or_notify_cancel()
        sources = [("", self._ended), *self._children.values()]
        threading.Thread(
            target=lambda: result.set_result(_merge_with_own(sources)), name="tq-metrics", daemon=True
        ).start()
        self.latest = await asyncio.wrap_future(result)

    async def collect_last(self) -> None:
        """Collect a final snapshot. A collection that is under way may miss the last changes."""
        if self._merging is not None:
            await asyncio.wait([self._merging], timeout=COLLECT_WAIT_S)
        await self.collect()

    async def keep_latest(self) -> None:
        while True:
            began_s = time.monotonic()
            await self.collect()
            await asyncio.sleep(_pause_s(began_s))


class SnapshotSender:
    """Sends the snapshots of a process that has no event loop of its own."""

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send = send
        self._last = b""
        self._is_closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="tq-metrics", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Send the last snapshot."""
        self._is_closing.set()
        self._thread.join(COLLECT_WAIT_S)

    def _run(self) -> None:
        pause_s, is_last = 0.0, False
        with suppress(OSError):  # the parent has gone
            while not is_last:
                is_last, began_s = self._is_closing.wait(pause_s), time.monotonic()
                if (snapshot := _pack(_own_families())) != self._last:
                    self._send(snapshot)
                self._last, pause_s = snapshot, _pause_s(began_s)


def unpack(snapshot: bytes) -> list[Family]:
    rows = msgpack.unpackb(snapshot, use_list=False, strict_map_key=False) if snapshot else ()
    return [Family(*row) for row in rows]


def _pause_s(began_s: float) -> float:
    return max(INTERVAL_S_MIN, PAUSE_FACTOR * min(time.monotonic() - began_s, COLLECT_WAIT_S))


def _merge_with_own(sources: Iterable[tuple[str, bytes]]) -> bytes:
    children = [_labelled(each, name) for name, snapshot in sources for each in unpack(snapshot)]
    return _pack(_merged(_own_families() + children))


def _labelled(family: Family, process: str) -> Family:
    """Put a child's name in front of the process label."""
    if family.is_summed:
        return family
    samples = {}
    for (name, pairs), value in family.samples.items():
        labels = dict(pairs)
        labels[PROCESS_LABEL] = f"{process}/{labels.get(PROCESS_LABEL, '')}".removesuffix("/")
        samples[name, tuple(labels.items())] = value
    return family._replace(samples=samples)


def _merged(families: Iterable[Family]) -> list[Family]:
    """Merge the metric families of the same name.

    The first family of each name is changed in place, and decides its type.
    """
    merged: dict[str, Family] = {}
    for family in families:
        first = merged.setdefault(family.name, family)
        if first is not family and (first.type, first.is_summed) == (family.type, family.is_summed):
            for series, value in family.samples.items():
                first.samples[series] = value + (first.samples.get(series, 0) if first.is_summed else 0)
    return list(merged.values())


def _pack(families: list[Family]) -> bytes:
    while families:
        packed: bytes = msgpack.packb(families, unicode_errors="replace")
        if len(packed) <= SNAPSHOT_BYTES_MAX:
            return packed
        largest = max(families, key=lambda each: len(each.samples))
        _warn_once(f"they take more than {SNAPSHOT_BYTES_MAX:,} bytes, so {largest.name} is left out")
        families = [each for each in families if each is not largest]
    return b""


def _own_families() -> list[Family]:
    if "prometheus_client" not in sys.modules:
        return []
    from prometheus_client import REGISTRY, Metric  # deferred: it is slow to import

    families = []
    try:
        for metric in REGISTRY.collect():
            # A custom collector yields a subclass. What it reads may be the same in every process.
            is_summed = type(metric) is Metric and metric.type in _SUMMED_TYPES
            samples = {
                (each.name, tuple((key, str(text)) for key, text in each.labels.items())): float(each.value)
                for each in metric.samples
                if each.name != f"{metric.name}_created"
            }
            if metric.name not in _library_names():
                text = str(metric.documentation)
                families.append(Family(metric.name, text, metric.type, metric.unit, is_summed, samples))
    except Exception as error:  # noqa: BLE001  the application's collectors may raise anything
        _warn_once(f"a collector raises {type(error).__name__}, so it and the later ones are left out")
    return families


@cache
def _library_names() -> frozenset[str]:
    """Return the metrics that describe the process, which every default registry has."""
    from prometheus_client import GC_COLLECTOR, PLATFORM_COLLECTOR, PROCESS_COLLECTOR

    collectors = GC_COLLECTOR, PLATFORM_COLLECTOR, PROCESS_COLLECTOR
    return frozenset(metric.name for collector in collectors for metric in collector.collect())


@cache
def _warn_once(problem: str) -> None:
    log.warning("app_metrics_incomplete", f"the application's metrics are incomplete: {problem}")
