"""A worker on a slow network, where large payloads delay pings and heartbeats."""

from pathlib import Path

import pytest

from lab.processes import TCP_ONLY, broker_address, start_worker
from lab.slow_proxy import SlowProxies
from tests.integration.worker.broker_double import BrokerDouble
from tests.integration.worker.harness import running_worker
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import Client
from tq.app.app import App
from tq.model.task import PAYLOAD_BYTES_MAX
from tq.worker import runtime
from tq.worker.link import connection

RESULT_BYTES = 4_000_000
BYTES_PER_S = 3_000_000


class FarBroker(BrokerDouble):
    """A scripted broker with two addresses, behind a slow connection."""

    def __init__(self, lines: SlowProxies) -> None:
        super().__init__()
        self._lines = lines

    async def start(self, port: int = 0) -> str:
        port = self._lines.to(int((await super().start(port)).rpartition(":")[2]))
        return f"127.0.0.1:{port},localhost:{port}"


@pytest.fixture
def app() -> App:
    app = App()

    @app.handler("large")
    def large(payload: bytes) -> bytes:
        return bytes(RESULT_BYTES)

    return app


async def test_large_result_gets_through_though_pings_wait_behind_it(
    app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "PING_S", 0.1)
    monkeypatch.setattr(connection, "PING_TIMEOUT_S", 0.2)

    with SlowProxies(BYTES_PER_S) as lines:
        async with running_worker(app, broker=FarBroker(lines)) as it:
            outcome = await it.broker.settlement(it.broker.submit("large"))
            assert (len(outcome.result), it.broker.registrations) == (RESULT_BYTES, 1)


async def test_drain_waits_for_a_result_in_flight(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection's own liveness check must not consume the progress that the drain looks for."""
    monkeypatch.setattr(runtime, "SETTLE_WAIT_S", RESULT_BYTES / BYTES_PER_S / 2)
    monkeypatch.setattr(connection, "PING_S", 0.001)
    monkeypatch.setattr(connection, "PING_TIMEOUT_S", DEADLINE_S)

    with SlowProxies(BYTES_PER_S) as lines:
        async with running_worker(app, broker=FarBroker(lines)) as it:
            key = it.broker.submit("large")
            await async_wait_until(lambda: it.worker.counts.unsettled == 1)
            it.worker.drain()
            assert await it.exit_code() == runtime.EXIT_OK
            assert len(it.broker.settled[key].result) == RESULT_BYTES


def test_transfer_longer_than_the_heartbeat_timeout_runs_once(tmp_path: Path) -> None:
    """Heartbeats queue behind the payload, or go unread while the broker applies backpressure."""
    with SlowProxies(2 * BYTES_PER_S) as lines, start_broker(tmp_path, *TCP_ONLY) as broker:
        address = broker_address(broker)
        far = f"127.0.0.1:{lines.to(int(address.rpartition(':')[2]))}"
        with start_worker(tmp_path, far, "--heartbeat-interval", "0.1"), Client(address) as client:
            task_id = client.submit_task("echo", bytes(PAYLOAD_BYTES_MAX))
            assert len(client.wait_for_result(task_id, timeout=60)) == PAYLOAD_BYTES_MAX
            assert len(client.get_task(task_id).attempts) == 1
