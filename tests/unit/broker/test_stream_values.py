"""The readers of a large value share its conversion."""

import asyncio
from collections import Counter

import msgpack
import pytest

from tq.broker.api.rest.stream_values import SHARED_BYTES_MIN, WOKEN_MAX, Conversions, value_event
from tq.errors import BrokerUnavailable
from tq.messages import StreamPage
from tq.model.task import IN_PROGRESS

VALUE = msgpack.packb("x" * SHARED_BYTES_MIN)


@pytest.mark.parametrize("fails", [False, True])
async def test_all_readers_get_its_outcome_but_not_in_one_turn(fails):
    conversions, ready, turn, woken = Conversions(parser=None), asyncio.Event(), 0, Counter()

    async def pace(job):
        await ready.wait()
        if fails:
            raise BrokerUnavailable("busy")
        return job()

    async def read():
        try:
            return await conversions.large_events(StreamPage(1, IN_PROGRESS, 0, (VALUE,)), "default", pace)
        except BrokerUnavailable as error:
            return error.text
        finally:
            woken[turn] += 1

    readers = asyncio.gather(*[read() for _ in range(3 * WOKEN_MAX)])
    await asyncio.sleep(0)
    ready.set()
    while not readers.done():
        turn += 1
        await asyncio.sleep(0)

    assert readers.result() == ["busy" if fails else {VALUE: value_event(VALUE)}] * 3 * WOKEN_MAX
    assert max(woken.values()) == WOKEN_MAX
