"""The FastAPI example under uvicorn, with a real broker and worker."""

from contextlib import ExitStack
from uuid import uuid4

import httpx

from lab.ports import ReservedPort
from lab.processes import TCP_ONLY, Process, broker_address, program, start_worker
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import wait_until
from tq import Client

ORDER = {"email": "a@example.com", "cents": 1250}


def test_an_order_is_invoiced_once_and_an_outage_is_a_503(tmp_path):
    with ExitStack() as stack:
        broker = stack.enter_context(start_broker(tmp_path, *TCP_ONLY))
        address, port = broker_address(broker), stack.enter_context(ReservedPort()).number
        env = {"DATABASE_URL": f"sqlite:///{tmp_path}/shop.db", "TQ_BROKER_ADDR": address}
        command = [program("uvicorn"), "examples.fastapi_shop.web:api", "--port", str(port)]
        web = stack.enter_context(Process(command, log_path=tmp_path / "web.log", env=env, directory=ROOT))
        http = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=25))
        order_id = str(uuid4())

        with start_worker(tmp_path, address, "examples.fastapi_shop.tasks:app", python_path=ROOT, env=env):
            wait_until(lambda: "Uvicorn running" in web.log_tail(), what=web.log_tail, every=0.05)
            assert [http.put(f"/orders/{order_id}", json=ORDER).status_code for _ in range(2)] == [202, 202]
            invoice = http.get(f"/orders/{order_id}/invoice").json()

        assert (invoice["order_id"], invoice["total"]) == (order_id, "12.50")
        assert (tmp_path / "worker.log").read_text().count(f"invoiced order {order_id}") == 1
        assert http.get(f"/orders/{uuid4()}/invoice").status_code == 404
        with Client(address) as client:
            assert len(client.list_tasks().tasks) == 1

        broker.kill()
        assert http.put(f"/orders/{uuid4()}", json=ORDER).status_code == 503
