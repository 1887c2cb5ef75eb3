"""Column family iteration that does not mistake corruption for the end of the data.

rocksdict's `items()` stops silently at an unreadable block, so these functions use the raw iterator and check
its status. rocksdict's exceptions are not translated here.
"""

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from time import monotonic
from typing import cast

from rocksdict import Rdict, ReadOptions

from tq.errors import StoreDamaged

_ROWS_PER_BATCH = 1_000
"""How many rows are counted between two progress reports, which takes about a millisecond."""


def ascending(family: Rdict, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows with start <= key < stop, lowest first."""
    options = ReadOptions()
    if stop is not None:
        options.set_iterate_upper_bound(stop)
    rows = family.iter(options)
    rows.seek(start)
    valid, key, value, step = rows.valid, rows.key, rows.value, rows.next
    while valid():
        yield key(), value()
        step()
    rows.status()


def descending(family: Rdict, start: bytes = b"", stop: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows with start <= key < stop, highest first."""
    options = ReadOptions()
    if stop is not None:
        options.set_iterate_upper_bound(stop)
    rows = family.iter(options)
    rows.seek_to_last()
    valid, key, value, step = rows.valid, rows.key, rows.value, rows.prev
    # rocksdict ignores the lower bound option.
    while valid() and (found := key()) >= start:
        yield found, value()
        step()
    rows.status()


def count(family: Rdict, on_progress: Callable[[int], None]) -> int:
    """Count the rows, verifying every block's checksum. There must be no concurrent writes.

    Keys are consumed in batches at C speed. A raw iterator then confirms that the end was reached.
    """
    options = ReadOptions()
    options.set_verify_checksums(True)
    options.set_readahead_size(1024**2)
    options.fill_cache(False)  # type: ignore[call-arg]  # rocksdict's stubs leave the argument out
    keys = cast("Iterator[bytes]", family.keys(read_opt=options))
    total = 0
    next_key = b""
    while batch := deque(enumerate(islice(keys, _ROWS_PER_BATCH), start=1), maxlen=1):
        rows_read, last = batch[0]
        total += rows_read
        next_key = last + b"\0"
        on_progress(total)
    probe = family.iter(options)
    probe.seek(next_key)
    probe.status()
    if probe.valid():
        raise StoreDamaged(f"rows after key {next_key.hex()} cannot be read")
    return total


def verify_below(family: Rdict, end: bytes | None, deadline: float) -> bytes | None:
    """Read the keys below `end`, highest first, until the monotonic `deadline`, verifying block checksums.

    Returns the `end` to continue with, or None when done. Going downwards, a pass never chases appended rows.
    """
    options = ReadOptions()
    options.fill_cache(False)  # type: ignore[call-arg]
    if end is not None:
        options.set_iterate_upper_bound(end)
    rows = family.iter(options)
    rows.seek_to_last()
    while rows.valid():
        if monotonic() >= deadline:
            return cast("bytes", rows.key())
        rows.prev()
    rows.status()
    return None
