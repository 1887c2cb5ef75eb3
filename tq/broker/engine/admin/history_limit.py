"""Divides `max_history_bytes` between the namespaces.

Every namespace may keep an equal part, and the parts that some leave unused go to the others. So a namespace
deletes results only if it is itself among the largest.

The store estimates the size of `default` and that of all the others together. The second is divided by
sampling their rows, which is done only while the limit is exceeded.
"""

from collections.abc import Callable, Iterator, Mapping
from random import Random
from typing import TypeAlias

from tq.broker.engine.commit.applier import Applier
from tq.broker.engine.queries.batcher import Reads
from tq.broker.machine.namespaces import DEFAULT_NUMBER
from tq.broker.storage.store import HISTORY_TABLES, Store
from tq.broker.tables import Table

REUSE_MS = 60_000
"""How long a measurement of the namespaces' sizes is reused. Each namespace acts on it once."""
SAMPLE_ROWS, SAMPLE_BYTES = 32, 256 * 1024
"""The most rows and bytes to read from the start of a range of keys, before the rest is split in two."""
SAMPLE_RANGES = 16
"""How many ranges of keys are sampled at each level, when estimating a table's size."""
ROW_OVERHEAD_BYTES = 32
"""An upper bound on the bytes that the store adds to a row, so that a sample is only ever scaled down."""

_Range: TypeAlias = tuple[bytes, bytes | None]
type OnExcess = Callable[[float], None]


class HistoryLimit:
    """Finds the namespaces whose history exceeds their part of `max_history_bytes`.

    undeletable: the numbers of the namespaces that exceed their part without any completed task.
    """

    def __init__(self, bytes_max: int, applier: Applier, reads: Reads, now_ms: Callable[[], int]) -> None:
        self.bytes_max = bytes_max
        self.undeletable: set[int] = set()
        self._applier = applier
        self._reads = reads
        self._now_ms = now_ms
        self._random = Random(0)
        self._excess: dict[int, float] = {}
        self._measured_ms = 0
        self._waiting: dict[int, OnExcess] = {}

    def find_excess(self, number: int, done: OnExcess) -> None:
        """Call `done` with the fraction of a namespace's data that exceeds its share, or 0 if that is
        unknown.
        """
        if not self.bytes_max:
            done(0)
        elif number in self._excess and self._now_ms() - self._measured_ms < REUSE_MS:
            done(self._excess.pop(number))
        else:
            self._waiting[number] = done
            if len(self._waiting) == 1:
                self._reads.call(self._applier.history_bytes_job(), self._on_totals)

    def _on_totals(self, totals: tuple[int, int] | Exception) -> None:
        if isinstance(totals, Exception) or sum(totals) <= self.bytes_max:
            self._finish({})
            return
        default_bytes, named_bytes = totals
        stores = {number: each.store for number, each in self._applier.named.items()}
        if len(stores) < 2:
            self._finish({DEFAULT_NUMBER: default_bytes} | dict.fromkeys(stores, named_bytes))
            return
        sampled = dict.fromkeys(stores, 0.0)
        samples = (
            (number, size)
            for number, store in stores.items()
            for table in HISTORY_TABLES
            for size in sample_bytes(store, table, self._random)
        )

        def on_sample(sample: tuple[int, float] | Exception | None) -> None:
            if isinstance(sample, Exception):
                self._finish({})
            elif sample is None:
                scale = min(1, named_bytes / (sum(sampled.values()) or 1))
                named = {number: size * scale for number, size in sampled.items()}
                self._finish({DEFAULT_NUMBER: default_bytes} | named)
            else:
                sampled[sample[0]] += sample[1]
                self._reads.call(lambda: next(samples, None), on_sample)

        self._reads.call(lambda: next(samples, None), on_sample)

    def _finish(self, sizes: Mapping[int, float]) -> None:
        self._excess = dict.fromkeys((DEFAULT_NUMBER, *self._applier.named), 0.0)
        self._excess |= excess_of(sizes, self.bytes_max)
        self._measured_ms = self._now_ms()
        waiting, self._waiting = self._waiting, {}
        for number, done in waiting.items():
            done(self._excess.pop(number, 0))


def excess_of(sizes: Mapping[int, float], limit: float) -> dict[int, float]:
    """Return the fractions to take from the largest sizes, so that those are equal and the sum fits."""
    for position, size in enumerate(sorted(sizes.values())):
        part = limit / (len(sizes) - position)
        if size > part:
            return {number: (each - part) / each for number, each in sizes.items() if each > part}
        limit -= size
    return {}


def sample_bytes(store: Store, table: Table, random: Random) -> Iterator[float]:
    """Yield terms whose sum estimates the table's size without bias. Each takes two short reads.

    This is Knuth's estimate of a tree's size, with ranges of keys as the nodes. It is exact for a table of a
    few hundred rows.
    """
    weight, ranges = 1.0, list[_Range]([(b"", None)])
    while ranges:
        halves: list[_Range] = []
        for start, stop in ranges:
            size, rest = _read_start(store, table, start, stop)
            halves += rest
            yield weight * size
        weight *= max(1, len(halves) / SAMPLE_RANGES)
        ranges = random.sample(halves, min(len(halves), SAMPLE_RANGES))


def _read_start(store: Store, table: Table, start: bytes, stop: bytes | None) -> tuple[int, list[_Range]]:
    """Return the size of a range's first rows, and the two halves of the rest."""
    size = 0
    for count, (key, value) in enumerate(store.scan(table, start, stop)):
        if count == SAMPLE_ROWS or size >= SAMPLE_BYTES:
            last, _ = next(store.scan(table, key, stop, reverse=True), (key, b""))
            width = max(len(key), len(last)) + 1
            ends = (int.from_bytes(each.ljust(width, b"\0"), "big") for each in (key, last))
            middle = (sum(ends) // 2).to_bytes(width, "big")
            return size, [(key, middle), (middle, stop)]
        size += len(key) + len(value) + ROW_OVERHEAD_BYTES
    return size, []
