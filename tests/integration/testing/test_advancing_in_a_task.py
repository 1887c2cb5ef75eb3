"""A task may move the virtual clock, although `tq_app` sends no heartbeats while the task runs."""

import pytest

from tests.support.waiting import wait_until
from tq import App, Client, current
from tq.messages import Register
from tq.model import ids


def advance_until_silent_workers_are_lost(tq_app, duration):
    """The broker looks for lost workers in real time, so only a slow task would otherwise meet that check."""
    with Client(tq_app.address) as worker:
        worker.call(Register(ids.new_id(), "silent", ("other",), ("other",), 0))
        tq_app.advance(duration)
        wait_until(lambda: "silent" not in [each.worker_id for each in tq_app.client.workers()])


@pytest.mark.parametrize(
    ("timeout", "duration", "attempts"), [("1h", "1m", 1), ("1s", "1m", 2), ("1s", "1d", 2)]
)
def test_only_its_timeout_ends_a_slow_attempt_that_advances_the_clock(tq_app, timeout, duration, attempts):
    ended = []

    @App().task(timeout=timeout)
    def slow():
        if current().attempt == 1:
            advance_until_silent_workers_are_lost(tq_app, duration)
        ended.append(current().attempt)
        return current().attempt

    assert tq_app.finish(slow.send()) == len(ended) == attempts
