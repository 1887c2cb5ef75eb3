"""TQ_ENCRYPTION. Django runs in child processes, on a broker that no worker without the key serves."""

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings
from django_tasks import task_backends

from lab.processes import TCP_ONLY, broker_address
from tests.support.brokers import start_broker
from tq import App, Client, DecryptionFailed, Encryption
from tq.model.payloads import encryption_key_id

encrypted_app = App(encryption=Encryption({"k1": bytes(32)}))

SCRIPT = """
from django.core.management import call_command
from store.tasks import echo
from tq.integrations.django import app
from tq.integrations.django.outbox import storage

result = echo.enqueue("secret")
assert b"secret" not in bytes(storage.rows().get(task_id=result.id).spec)
assert echo.get_result(result.id).args == ["secret"]
call_command("tq_relay", "--burst")
app.client.wait_for_tasks([result.id], timeout=90)
result.refresh()
assert (result.args, result.return_value) == (["secret"], [["secret"], {}]), result
"""


def test_django_tasks_are_encrypted_in_the_outbox_and_at_the_broker(servers, store, tmp_path):
    from tq.integrations.django import Backend

    with start_broker(tmp_path, *TCP_ONLY) as broker, Client(address := broker_address(broker)) as client:
        env = {"STORE_BROKER": address, "STORE_KEY": "00" * 32}
        with servers.manage("tq_worker", env=env), servers.manage("shell", "-c", SCRIPT, env=env) as web:
            assert web.wait(120) == 0, web.log_tail()

        task = client.get_task(client.list_tasks().tasks[0].task_id, with_payload=True)
        assert (encryption_key_id(task.payload), encryption_key_id(task.result)) == ("k1", "k1")
        without_key = Backend("other", {"OPTIONS": {"URL": f"tq://{address}"}})
        with pytest.raises(DecryptionFailed, match="the key 'k1'"):
            without_key.get_result(task.task_id)
        without_key.app.close()


def test_a_check_warns_if_only_the_native_tasks_are_encrypted(store):
    with override_settings(TQ_APP=f"{__name__}:encrypted_app"):
        assert [each.id for each in task_backends["default"].check()] == ["tq.W001"]


def test_bare_keys_are_refused_as_the_setting(store):
    from tq.integrations.django.project import app_for

    with (
        override_settings(TQ_ENCRYPTION={"k1": bytes(32)}),
        pytest.raises(ImproperlyConfigured, match="a dict"),
    ):
        app_for("tq://nowhere.invalid:1")
