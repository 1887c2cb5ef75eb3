"""`set_priority` and `run_now` against a real broker."""

import uuid
from collections.abc import Iterator

import pytest

from tests.integration.client.driver import FLAVOURS, ClientDriver
from tq.errors import BadRequest, InvalidStatus, TaskNotFound
from tq.messages import UpdateTask
from tq.model import ids
from tq.testing.memory_broker import MemoryBroker


@pytest.fixture(params=FLAVOURS)
def client(request: pytest.FixtureRequest) -> Iterator[ClientDriver]:
    with MemoryBroker() as broker, ClientDriver(request.param, broker.address) as driver:
        yield driver


def test_priority_and_schedule_change_independently(client: ClientDriver) -> None:
    task_id = client.submit_task("mail", delay="1d")

    assert client.set_priority(task_id, 0) == "scheduled"
    assert client.run_now(task_id) == "pending"
    assert client.get_task(task_id).priority == 0
    assert client.set_priority(task_id, "high") == "pending"
    assert client.get_task(task_id).priority == 200


def test_invalid_updates_are_rejected(client: ClientDriver) -> None:
    task_id = client.submit_task("mail")

    with pytest.raises(BadRequest, match="priority"):
        client.set_priority(task_id, "urgent")
    for priority in (None, -1, 256):
        with pytest.raises(BadRequest, match="priority"):
            client.call(UpdateTask(ids.from_text(task_id), priority))
    with pytest.raises(TaskNotFound):
        client.run_now(str(uuid.UUID(int=1)))
    client.cancel_task(task_id)
    with pytest.raises(InvalidStatus):
        client.run_now(task_id)
