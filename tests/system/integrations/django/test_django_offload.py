"""TQ_OFFLOAD. Django runs in child processes, on a broker that no worker without the store serves."""

from lab.processes import TCP_ONLY, broker_address
from tests.support.brokers import start_broker
from tq import Client
from tq.model.payloads import OFFLOADED_PREFIX

SCRIPT = """
from django.core.management import call_command
from store.tasks import echo
from tq.integrations.django import app
from tq.integrations.django.outbox import storage

value = "large " * 400
result = echo.enqueue(value)
assert b"large" not in bytes(storage.rows().get(task_id=result.id).spec)
assert echo.get_result(result.id).args == [value]
call_command("tq_relay", "--burst")
app.client.wait_for_tasks([result.id], timeout=90)
result.refresh()
assert (result.args, result.return_value) == ([value], [[value], {}]), result
"""


def test_the_outbox_and_the_broker_hold_references_to_large_values(servers, store, tmp_path):
    with start_broker(tmp_path, *TCP_ONLY) as broker, Client(address := broker_address(broker)) as client:
        env = {"STORE_BROKER": address, "STORE_OBJECTS": (tmp_path / "objects").as_uri()}
        with servers.manage("tq_worker", env=env), servers.manage("shell", "-c", SCRIPT, env=env) as web:
            assert web.wait(120) == 0, web.log_tail()

        task = client.get_task(client.list_tasks().tasks[0].task_id, with_payload=True)
        assert task.payload.startswith(OFFLOADED_PREFIX)
        assert task.result.startswith(OFFLOADED_PREFIX)
