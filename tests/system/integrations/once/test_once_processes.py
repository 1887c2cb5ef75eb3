"""What needs processes of its own: Django, a sample of the faults, and the namespace of a worker's keys."""

from contextlib import closing

import pytest

from lab.processes import start_worker
from tests.support.bound_keys import broker_with_bound_keys
from tests.support.waiting import DEADLINE_S
from tests.system.integrations.once.scenarios import check_django_cases, check_fault, kill, restore
from tq import App
from tq.app.idempotency import derive_key

KEYS_APP = """
import tq

app = tq.App()
for kind in ("thread", "process"):
    app.task(name=kind, kind=kind)(lambda: [tq.current().idempotency_key, app._connection._is_connected])
"""


@pytest.mark.parametrize("database", ["postgresql"])
def test_django_keeps_the_contract(url, tmp_path):
    check_django_cases(url, tmp_path)


@pytest.mark.parametrize(
    ("fault", "framework", "database"), [(kill, "sqlalchemy", "postgresql"), (restore, "django", "sqlite")]
)
def test_a_write_and_its_task_happen_once_where_a_plain_step_doubles(fault, framework, url, tmp_path):
    check_fault(fault, framework, url, tmp_path)


def test_a_key_has_the_namespace_that_an_api_key_selects_without_a_connection(tmp_path):
    (tmp_path / "keys.py").write_text(KEYS_APP)
    options = {"python_path": tmp_path, "env": {"TQ_API_KEY": "shop"}}
    with (
        broker_with_bound_keys() as address,
        closing(App(address, api_key="shop")) as app,
        start_worker(tmp_path, address, "keys:app", "--concurrency", "1", **options) as worker,
    ):
        handles = {kind: app.task(name=kind)(lambda: None).send() for kind in ("thread", "process")}
        worker.wait_for_event("ready")
        for kind, handle in handles.items():
            assert handle.result(DEADLINE_S) == [derive_key("shop", kind, handle.id, 0), False]
