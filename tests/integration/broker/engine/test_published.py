"""Readers of published values, and searches for them."""

import msgpack
import pytest

from tests.integration.broker.engine.harness import FakePeer, spec
from tests.integration.broker.engine.workflows import settle
from tests.support.samples import publish
from tq.broker.engine.workflows import published
from tq.errors import BrokerUnavailable
from tq.messages import PublishedValues, ReadPublished, SearchTasks
from tq.model.limits import GET_WAIT_MS_MAX
from tq.model.task import COMPLETED


async def test_each_reader_is_woken_by_its_own_name_or_by_the_end(engine, worker, task):
    stage, other = (
        engine.begin(ReadPublished(task.task_id, name, GET_WAIT_MS_MAX)) for name in ("stage", "other")
    )

    await engine.call(publish(*task[:2], b"v"))
    assert ((await stage).values, other.done()) == ((("stage", b"v"),), False)
    await settle(engine, worker, task)
    assert await other == PublishedValues(COMPLETED)


async def test_waiting_readers_are_limited_and_a_disconnect_frees_a_place(engine, task, monkeypatch):
    monkeypatch.setattr(published, "WAITING_READERS_MAX", 1)
    read, peer = ReadPublished(task.task_id, "stage", GET_WAIT_MS_MAX), FakePeer()
    engine.begin(read, peer)

    with pytest.raises(BrokerUnavailable, match="already waiting"):
        await engine.call(read)
    assert not (await engine.call(read._replace(wait_ms=0))).values
    engine.backend.disconnected(peer)
    assert not (await engine.call(read._replace(wait_ms=1))).values


async def test_a_search_compares_strings_integers_and_booleans(engine, worker, task):
    values = {"s": "a=b", "empty": "", "n": -300, "one": 1, "yes": True, "list": [1], "real": 1.5}
    for number, (name, value) in enumerate(values.items(), 1):
        await engine.call(publish(*task[:2], msgpack.packb(value), name, number))
    await engine.submit(spec(queue="other"))
    hits = ["s=a=b", "empty=", "n=-300", "yes=true", "yes=True", "list"]
    misses = [
        "s=a",
        "s=A=B",
        "s=",
        "one=true",
        "one=01",
        "yes=1",
        "list=[1]",
        "real=1.5",
        "x",
        "n=" + "9" * 99,
    ]

    async def found():
        return [
            text for text in hits + misses for _ in (await engine.call(SearchTasks(published=text))).tasks
        ]

    assert await found() == hits
    await settle(engine, worker, task)
    assert await found() == hits
