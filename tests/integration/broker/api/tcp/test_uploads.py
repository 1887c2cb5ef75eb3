"""A burst that exceeds the limit on partial frames waits in its senders' sockets."""

import asyncio

import pytest

from tests.integration.broker.api.bursts import WINDOW, large, shut_gate, tls_contexts
from tests.integration.broker.api.serving import serving
from tests.support.waiting import async_wait_until
from tq.broker.admission import bulk_gate
from tq.broker.admission.limits import Limits
from tq.broker.api.tcp.uploads import IDLE_SWEEPS_MAX, UploadTurns
from tq.messages import KvPut, Register, Submit, Submitted
from tq.model.ids import new_id
from tq.model.task import TaskSpec

MIB = 1024**2


class Uploader:
    is_held = False

    def __init__(self, turns, buffered_bytes):
        self._turns, self.is_reading = turns, True
        turns.on_read(self, buffered_bytes, 100)

    def update_flow_control(self):
        self.is_reading = not self._turns.is_waiting(self)


def reading(uploaders):
    return [number for number, each in enumerate(uploaders) if each.is_reading]


def test_beyond_the_window_uploads_take_turns_in_order():
    turns = UploadTurns(200)
    uploaders = [Uploader(turns, 90) for _ in range(7)]
    assert reading(uploaders) == [0, 1, 2, 3]
    turns.on_read(uploaders[0], 95, 100)
    assert reading(uploaders) == [1, 2, 3]
    turns.on_end(uploaders.pop(4))
    turns.on_end(uploaders.pop(2))
    assert reading(uploaders) == [1, 2, 3]
    for each in uploaders:
        turns.on_end(each)
    assert turns.is_empty
    assert reading([Uploader(turns, 40) for _ in range(5)]) == [0, 1, 2, 3, 4]


def test_slow_senders_hold_up_the_others_for_a_few_sweeps_but_a_slow_disk_for_any_time():
    turns = UploadTurns(100)
    uploaders = [Uploader(turns, 90) for _ in range(4)]
    uploaders[1].is_held = True
    for _ in range(2 * IDLE_SWEEPS_MAX):
        turns.sweep()
    assert reading(uploaders) == [0, 1]
    turns.on_end(uploaders.pop(1))
    for _ in range(IDLE_SWEEPS_MAX - 1):
        turns.sweep()
    assert reading(uploaders) == [0, 1]
    turns.sweep()
    assert reading(uploaders) == [0, 1, 2]
    assert reading([Uploader(turns, 45) for _ in range(4)]) == [0, 1, 2]


@pytest.fixture(autouse=True)
def _small_window(monkeypatch):
    monkeypatch.setattr(bulk_gate, "WINDOW_BYTES", WINDOW)


def waiting_count(api):
    return len(api.server.uploads_of(api.service.namespace)._waiting) + api.service.gate.waiting_count


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
async def test_a_burst_of_twice_the_limit_is_stored_without_closing_a_connection(tmp_path, has_tls):
    tls = tls_contexts(tmp_path, has_tls=has_tls)
    limits = Limits(bytes_in_flight_total_max=WINDOW * 2, bytes_unfinished_total_max=32 * MIB)
    async with serving(limits, tls=tls.server) as api:
        await shut_gate(api, tls.client)
        senders = [await api.dial(tls=tls.client) for _ in range(16)]
        for sender in senders:
            sender.send(Submit((TaskSpec(new_id(), "large", bytes(4 * MIB)),)))
        await async_wait_until(lambda: waiting_count(api) >= len(senders) or api.counters.connections_closed)

        api.backend.release()

        replies = await asyncio.gather(*(sender.reply_to(1) for sender in senders))
        assert all(isinstance(each, Submitted) for each in replies)
        assert not api.counters.connections_closed
        await async_wait_until(lambda: not api.server._uploads)


async def test_a_workers_session_and_results_wait_for_no_turn_and_a_sender_that_leaves_gives_up_its_own():
    async with serving() as api:
        session, results, leaving = await api.dial("worker"), await api.dial("worker"), await api.dial()
        await session.ask(Register(new_id(), "w", ("default",), ("t",), 0))
        for client, request in (
            (session, large()),
            (results, KvPut("k", "", bytes(WINDOW))),
            (leaving, large()),
        ):
            client.core.send_request(request)
            client.writer.write(client.core.data_to_send()[: WINDOW - 100])
        await async_wait_until(lambda: api.server.unfinished_bytes == 3 * (WINDOW - 100))
        uploads = api.server.uploads_of(api.service.namespace)
        assert len(uploads._buffered) == 1

        leaving.writer.transport.abort()
        await async_wait_until(lambda: uploads.is_empty)
