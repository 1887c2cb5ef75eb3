"""A task's stream as server-sent events and as pages."""

import asyncio
import json
import re
from base64 import b64decode
from contextlib import asynccontextmanager

import msgpack
import pytest

from tests.integration.broker.api.rest.serving import TASKS, request_bytes, running
from tests.support.references import reference
from tests.support.waiting import async_wait_until
from tq import Cause, Encryption
from tq import messages as m
from tq.app.values.encryption import encrypt
from tq.app.values.serialization import STANDARD_TYPES, pack_step_value
from tq.errors import PayloadTooLarge
from tq.model.ids import new_id, to_text
from tq.model.limits import STREAM_VALUE_BYTES_MAX

FORGED = "a\n\nevent: end\rdata: {}\u2028"


class Emitter:
    """A worker that holds one task."""

    def __init__(self, broker, worker):
        self.broker, self._worker = broker, worker

    async def claim(self):
        (self._task,) = (await self._worker.ask(m.Claim(1, 30_000))).tasks
        self._offset, self.path = 0, f"{TASKS}/{to_text(self._task.task_id)}"

    async def emit(self, *values, pack=msgpack.packb):
        reply = await self._worker.ask(m.Emit(*self._task[:2], self._offset, tuple(map(pack, values))))
        self._offset += len(values)
        return reply

    async def report(self, permille, text):
        await self._worker.ask(m.Heartbeat(progress=((self._task.task_id, permille, text),)))

    async def settle(self, cause=Cause.DONE):
        await self._worker.ask(
            m.Settle((m.SettleItem(*self._task[:2], cause, error="KeyError", delay_ms=0),))
        )

    @asynccontextmanager
    async def events(self, query="", **headers):
        async with self.broker.http.stream("GET", f"{self.path}/stream{query}", headers=headers) as response:
            assert response.headers["content-type"] == "text/event-stream; charset=utf-8"
            yield parse(response.aiter_lines())

    async def all_events(self, query="", **headers):
        async with self.events(query, **headers) as events:
            return [event async for event in events]


async def parse(lines):
    fields = {}
    async for line in lines:
        if line:
            name, _, fields[name] = line.partition(": ")
        elif "data" in fields:
            yield fields.pop("id", None), fields.pop("event", "message"), json.loads(fields.pop("data"))


@pytest.fixture
async def task(tmp_path):
    async with running(tmp_path) as broker:
        await broker.submit()
        worker = await broker.dial()
        await worker.ask(m.Register(new_id(), "w", ("default",), ("t",), 0))
        emitter = Emitter(broker, worker)
        await emitter.claim()
        yield emitter


async def test_events_arrive_while_the_task_runs(task):
    async with task.events() as events:
        await task.emit(FORGED, {"n": 1})
        assert [await anext(events), await anext(events)] == [
            ("1", "message", FORGED),
            ("2", "message", {"n": 1}),
        ]
        await task.report(400, FORGED)
        assert await anext(events) == (None, "progress", {"fraction": 0.4, "text": FORGED})
        await task.settle(Cause.ERROR)
        await task.claim()
        await task.emit(7)
        await task.settle()
        assert [event async for event in events] == [
            ("3", "restarted", {"attempt": 2}),
            ("4", "message", 7),
            (None, "end", {"status": "completed", "reason": None}),
        ]


async def test_a_reader_resumes_after_its_last_event(task):
    await task.emit(*"abc")
    await task.settle(Cause.FATAL)
    rest = [("3", "message", "c"), (None, "end", {"status": "dead_letter", "reason": "fatal: KeyError"})]
    assert await task.all_events("?after=2") == rest
    assert await task.all_events("?after=1", **{"Last-Event-ID": "2"}) == rest
    assert await task.all_events("?after=9") == rest[1:]


async def test_a_bad_request_gets_an_error_instead_of_a_stream(task):
    http = task.broker.http
    bad_id = await http.get(f"{task.path}/stream", headers={"Last-Event-ID": "-1"})
    assert (bad_id.status_code, bad_id.json()["error"]) == (
        400,
        "Last-Event-ID: should be the id of an event",
    )
    assert (await http.get(f"{TASKS}/{to_text(new_id())}/stream")).status_code == 404
    assert (await http.head(f"{task.path}/stream")).status_code == 200


async def test_values_that_are_not_decoded_arrive_as_msgpack(task):
    encryption = Encryption({"k1": bytes(32)})
    await task.emit(
        "secret", pack=lambda value: encrypt(pack_step_value(value, STANDARD_TYPES, "it"), encryption, "it")
    )
    await task.emit("x" * 500_000, ["x" * 500_000])
    await task.settle()
    encrypted, text, large, _ = await task.all_events()
    assert (encrypted[1], encrypted[2]["key_id"], large[1]) == ("binary", "k1", "binary")
    assert text == ("2", "message", "x" * 500_000)


async def test_an_offloaded_value_arrives_as_its_size_and_its_reference(task):
    await task.emit(2_000_000, pack=reference)
    await task.settle()
    (_, kind, data), _ = await task.all_events()
    assert b64decode(data.pop("base64")) == reference(2_000_000)
    assert (kind, data) == ("binary", {"offloaded": True, "bytes": 2_000_000})


async def test_one_request_has_a_size_limit(task):
    assert isinstance(await task.emit(*[bytes(STREAM_VALUE_BYTES_MAX - 5)] * 3), PayloadTooLarge)


async def test_pages_give_every_item_once(task):
    await task.emit(*range(1_000))
    await task.emit(*["x" * 40_000] * 3)
    await task.settle()
    items, after = [], 0
    while after is not None:
        page = (await task.broker.http.get(f"{task.path}/emitted?after={after}")).json()
        items, after = [*items, *page["items"]], page["next_after"]
    assert [item["id"] for item in items] == list(range(1, 1_004))
    assert items[0] == {"id": 1, "type": "value", "data": 0}


async def test_a_client_that_does_not_read_is_sent_no_more_than_its_socket_takes(task):
    for _ in range(64):
        await task.emit("x" * (STREAM_VALUE_BYTES_MAX - 5))
    await task.settle()

    async def count_reads():
        metrics = (await task.broker.http.get("/metrics")).text
        return sum(map(float, re.findall(r'tq_requests_total{.*verb="ReadStream".*} (.*)', metrics)))

    _, writer = await asyncio.open_connection(*task.broker.addresses["rest"].split(":"))
    writer.write(request_bytes("GET", f"{task.path}/stream"))
    await async_wait_until(count_reads, every=0.1)

    assert len(await task.all_events()) == 65
    assert await count_reads() < 65 + 32
    writer.transport.abort()


async def test_a_stream_ends_without_an_event_when_the_broker_stops(tmp_path):
    async with running(tmp_path) as broker:
        reader, writer = await asyncio.open_connection(*broker.addresses["rest"].split(":"))
        writer.write(request_bytes("GET", f"{TASKS}/{await broker.submit()}/stream"))
        await reader.readuntil(b"\r\n\r\n")
    assert await reader.read() == b"0\r\n\r\n"
    writer.close()
