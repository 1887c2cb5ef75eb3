"""A running broker returns the memory that has been freed inside its heap."""

import asyncio
import platform
from types import SimpleNamespace

import psutil
import pytest

from tests.support.logged import logged
from tests.support.nodes import config, node
from tests.support.waiting import async_wait_until
from tq.broker import garbage

BUFFER_BYTES = 100_000
"""Below the size from which glibc maps a buffer separately."""
BUFFERS = 2_000


def resident_bytes():
    return psutil.Process().memory_info().rss


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators need no trimming")
async def test_freed_buffers_between_live_ones_leave_the_process(tmp_path, monkeypatch):
    monkeypatch.setattr(garbage, "TRIM_INTERVAL_SECONDS", 0.05)
    broker = node(config(tmp_path, durability="relaxed"))
    await broker.start()
    try:
        buffers = [b"x" * BUFFER_BYTES for _ in range(BUFFERS)]
        peak = resident_bytes()
        buffers = buffers[::20]

        await async_wait_until(lambda: peak - resident_bytes() > BUFFER_BYTES * BUFFERS // 2)
    finally:
        await broker.stop(asyncio.Event())


@pytest.mark.parametrize(("patch", "count"), [(4, 1), (5, 0)])
def test_a_python_with_an_incremental_collector_is_named_at_the_start(monkeypatch, patch, count):
    monkeypatch.setattr(garbage, "sys", SimpleNamespace(version_info=(3, 14, patch, "final", 0)))

    with logged() as log:
        garbage.tune_collector()

    assert len(log.lines("slow_collector")) == count
