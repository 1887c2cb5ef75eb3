import asyncio
from types import SimpleNamespace

import pytest

from tq.clock import ManualClock
from tq.errors import BrokerUnavailable
from tq.messages import SETTLED_OK, Settled
from tq.model.limits import BATCH_ITEMS_MAX
from tq.worker.link.heartbeat import HeartbeatSender

TASK = b"t" * 16
CANCELLED, RETRY = (SimpleNamespace(task_id=TASK, token=token) for token in (5, 9))


def progress_sent_by(sender):
    connection = SimpleNamespace(request=lambda heartbeat, _: heartbeat)
    return sender.send_heartbeat(connection, running=2, deadline=0).progress


@pytest.mark.parametrize("is_sent", [False, True])
async def test_an_earlier_attempt_neither_replaces_nor_discards_the_progress_of_its_retry(is_sent):
    sender = HeartbeatSender(asyncio.get_running_loop(), ManualClock(), on_lost=print)
    sender.report_progress(CANCELLED, 800, "old")
    sender.report_progress(RETRY, 100, "new")
    sent = progress_sent_by(sender) if is_sent else ()

    sender.report_progress(CANCELLED, 900, "old")
    sender.discard((TASK, CANCELLED.token))

    assert sent + progress_sent_by(sender) == ((TASK, 100, "new"),)
    assert sender.last_progress(TASK) == (100, "new")
    sender.discard((TASK, RETRY.token))
    assert sender.last_progress(TASK) is None


class Extensions:
    """A connection that keeps each Extend until the test answers it."""

    def __init__(self):
        self.requests = asyncio.Queue()

    def request(self, request, deadline):
        reply = asyncio.get_running_loop().create_future()
        self.requests.put_nowait((request, reply))
        return reply

    async def confirm(self):
        request, reply = await self.requests.get()
        reply.set_result(Settled(bytes([SETTLED_OK]) * len(request.items)))
        return [token for _, token, _ in request.items]


def extending(count):
    sender = HeartbeatSender(asyncio.get_running_loop(), ManualClock(), on_lost=print)
    connection = Extensions()
    sender.connect(connection)
    for token in range(count):
        sender.request_extension(SimpleNamespace(task_id=TASK, token=token), 60_000)
    return sender, connection


async def test_tasks_that_extend_their_leases_together_share_requests_and_each_is_sent_once():
    count = BATCH_ITEMS_MAX + 10
    _, connection = extending(count)

    batches = [await connection.confirm() for _ in range(3)]

    assert [token for batch in batches for token in batch] == list(range(count))
    assert connection.requests.empty()


async def test_extensions_are_resent_after_an_error():
    _, connection = extending(3)
    _, reply = await connection.requests.get()

    reply.set_exception(BrokerUnavailable("no quorum"))

    assert await connection.confirm() == [0, 1, 2]


async def test_a_new_connection_does_not_wait_for_the_extension_on_the_old_one():
    sender, old = extending(3)
    await old.requests.get()

    sender.disconnect()
    sender.connect(new := Extensions())

    assert await new.confirm() == [0, 1, 2]
