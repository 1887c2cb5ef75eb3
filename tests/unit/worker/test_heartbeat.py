import asyncio
from types import SimpleNamespace

import pytest

from tq.clock import ManualClock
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
