"""The blocking client when calls are interrupted: by Ctrl-C, or by a signal's handler that raises."""

import gc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from tests.integration.client.fake_broker import FakeBroker
from tests.system.client.interrupts import ends_in_time, is_interrupted
from tq import messages
from tq.client.sync.client import Client
from tq.client.sync.waits import pause
from tq.model import ids

# An interrupt can leave a socket to the garbage collector, which warns about it.
pytestmark = pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)


@pytest.fixture(autouse=True)
def collected() -> Iterator[None]:
    yield
    gc.collect()


def test_call_interrupted_anywhere_leaves_a_client_that_serves_every_thread() -> None:
    with FakeBroker() as broker:
        client = Client(broker.address)
        client.ping()
        for place in count():
            if not is_interrupted(client.ping, place):
                break
            assert ends_in_time(client.ping), f"hangs after an interrupt at place {place}"
        client.close()
    assert place > 100


def test_call_interrupted_again_and_again_while_it_ends_leaves_a_client_that_recovers() -> None:
    with FakeBroker() as broker:
        client = Client(broker.address, keepalive=0.1)
        client.ping()
        for place in count():
            if not is_interrupted(client.ping, place, times=5):
                break
            assert ends_in_time(client.ping), f"hangs after interrupts from place {place} on"
        client.close()


def test_first_call_interrupted_anywhere_leaves_a_client_that_serves_every_thread() -> None:
    with FakeBroker() as broker:
        for place in count():
            client = Client(broker.address)
            was_interrupted = is_interrupted(client.ping, place)
            assert ends_in_time(client.ping), f"hangs after an interrupt at place {place}"
            client.close()
            if not was_interrupted:
                break
    assert place > 100


def test_wait_of_another_thread_outlives_interrupts_anywhere() -> None:
    with FakeBroker() as broker, ThreadPoolExecutor(2) as pool:
        client = Client(broker.address)
        task_id = client.submit_task("mail")
        waits = [pool.submit(client.wait_for_result, task_id) for _ in range(2)]
        broker.wait_until(lambda: broker.count(messages.Watch))
        for place in count():
            if not is_interrupted(client.ping, place):
                break
            assert ends_in_time(client.ping), f"hangs after an interrupt at place {place}"
        assert not any(wait.done() for wait in waits)
        broker.finish(ids.from_text(task_id), result=b"r")
        assert [wait.result(20) for wait in waits] == [b"r"] * 2
        client.close()


def test_pause_interrupted_anywhere_raises_no_other_error() -> None:
    places = next(place for place in count() if not is_interrupted(lambda: pause(0.001), place))

    assert places > 1
