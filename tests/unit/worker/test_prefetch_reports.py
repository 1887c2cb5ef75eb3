"""Reports about prefetched tasks that are made while the worker is registering."""

import asyncio

import pytest

from tq.messages import Prefetch
from tq.worker.link.prefetch import PrefetchController

FIRST, SECOND = (b"1" * 16, 7), (b"2" * 16, 7)


class RecordingConnection:
    def __init__(self, loop):
        self.loop = loop
        self.requests = []

    def request(self, request):
        self.requests.append(request)
        return self.loop.create_future()


@pytest.fixture
def connection():
    with asyncio.Runner() as runner:
        yield RecordingConnection(runner.get_loop())


def test_reports_made_before_the_registration_completes_are_sent_once(connection):
    controller = PrefetchController(connection.loop, 10)
    controller.confirm([FIRST])
    controller.give_back([SECOND])

    for _ in range(2):
        controller.connect(connection)

    assert connection.requests == [Prefetch(0, started=(FIRST,)), Prefetch(0, returned=(SECOND,))]


def test_a_task_that_the_registration_delivers_again_is_not_returned(connection):
    controller = PrefetchController(connection.loop, 10)
    controller.give_back([FIRST])

    controller.forget_unsent()
    controller.connect(connection)

    assert connection.requests == []
