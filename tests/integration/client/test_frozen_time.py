"""A client's deadlines follow the real clock while freezegun has frozen time."""

import pytest
from freezegun import freeze_time

from tests.integration.client.fake_broker import FakeBroker
from tq import Client, OutcomeUnknown
from tq.testing.memory_broker import MemoryBroker

pytestmark = pytest.mark.timeout(60)


@pytest.mark.parametrize("date", ["2020-01-01", "2035-01-01"])
@pytest.mark.parametrize("is_connected", [False, True])
def test_calls_work_before_during_and_after_a_freeze(date, is_connected):
    with MemoryBroker() as broker, Client(broker.address, timeout=20) as client:
        if is_connected:
            client.submit_task("mail")
        with freeze_time(date):
            task_id = client.submit_task("mail")
            assert client.get_task(task_id).status == "pending"
        assert client.get_task(task_id).status == "pending"


def test_a_call_still_times_out_during_a_freeze():
    with (
        FakeBroker(script=lambda *_: None) as broker,
        Client(broker.address, timeout=0.2) as client,
        freeze_time("2020-01-01"),
        pytest.raises(OutcomeUnknown),
    ):
        client.submit_task("mail")
