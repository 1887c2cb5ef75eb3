"""Run every scenario over every API."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from tests.integration.broker.api.serving import ProtocolClient
from tests.integration.broker.auth.keyring import hash_of
from tests.integration.scenarios.drivers import DRIVERS, LACKS, ApiDriver
from tests.integration.scenarios.responses import ApiResponse
from tests.integration.scenarios.table import KEYS, QUEUE_DEPTH_MAX, SCENARIOS, Step
from tq.broker.lifecycle import Fatal
from tq.broker.node import Node
from tq.clock import SystemClock
from tq.config import load_broker
from tq.messages import Deliver, Register, Registered, Settle, Settled, SettleItem
from tq.model.ids import new_id
from tq.model.task import Cause
from tq.protocol.events import Welcomed


@pytest.mark.parametrize("api", DRIVERS)
@pytest.mark.parametrize("name", SCENARIOS)
async def test_every_api_responds_the_same(name: str, api: str, tmp_path: Path) -> None:
    async with started(tmp_path) as addresses, AsyncExitStack() as stack:
        worker = Worker(addresses["tcp"])
        stack.push_async_callback(worker.leave)
        drivers: dict[str, ApiDriver] = {}
        for number, step in enumerate(SCENARIOS[name], 1):
            if step.do in LACKS.get(api, ()):
                return
            if step.do in ("work", "settle", "fail"):
                await getattr(worker, step.do)(*step.arguments)
                continue
            if step.key not in drivers:
                driver = DRIVERS[api](addresses[api], step.key and f"token-of-{step.key}")
                drivers[step.key] = await stack.enter_async_context(driver)
            response = await getattr(drivers[step.key], step.do)(*step.arguments, **step.named)
            assert shown(response, step) == step.says, f"step {number}: {step.do} with the key {step.key!r}"


def test_every_driver_method_is_in_a_scenario() -> None:
    methods = {name for name in vars(ApiDriver) if not name.startswith("_")}

    assert methods <= {step.do for steps in SCENARIOS.values() for step in steps}


def shown(response: ApiResponse, step: Step) -> ApiResponse:
    """The answer with only those facts that the step names."""
    return response._replace(facts={name: response.facts.get(name) for name in step.says.facts})


@asynccontextmanager
async def started(directory: Path) -> AsyncIterator[dict[str, str]]:
    """Run a broker with all APIs and yield their addresses."""
    file = directory / "tq.yaml"
    keys = [
        f"{{name: {name}, key_hash: '{hash_of(f'token-of-{name}')}', permissions: [{permissions}], "
        f"rate_limit_per_second: {'null' if rate is None else rate}}}"
        for name, (permissions, rate) in {**KEYS, "worker": ("work_tasks", None)}.items()
    ]
    file.write_text("auth:\n  enabled: true\n  api_keys:\n" + "".join(f"    - {key}\n" for key in keys))
    flags = {
        "host": "127.0.0.1",
        "data-dir": str(directory / "data"),
        "queue-depth-threshold": QUEUE_DEPTH_MAX,
        **dict.fromkeys(("port", "rest-port", "grpc-port"), 0),
    }

    def die(code: int) -> None:
        raise AssertionError(f"the broker would have exited with {code}")

    node = Node(load_broker(str(file), {}, flags), SystemClock(), Fatal(die), tls=None)
    addresses = await node.start()
    force_stop = asyncio.Event()
    force_stop.set()
    try:
        yield addresses
    finally:
        await node.stop(force_stop)


class Worker:
    """A worker with one slot."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._peer: ProtocolClient | None = None
        self._held: tuple[bytes, int] = (b"", 0)

    async def work(self) -> None:
        """Take the next task."""
        host, _, port = self._address.rpartition(":")
        self._peer = peer = ProtocolClient(*await asyncio.open_connection(host, int(port)))
        peer.core.start_hello("worker", "token-of-worker", "the-worker")
        peer.flush()
        await peer.next(Welcomed)
        register = Register(new_id(), "the-worker", ("default",), ("t",), 1)
        assert isinstance(await peer.ask(register), Registered)
        push = await peer.next_push()
        assert isinstance(push, Deliver)
        self._held = push.tasks[0].task_id, push.tasks[0].token

    async def settle(self, result: bytes) -> None:
        await self._end(SettleItem(*self._held, result=result))

    async def fail(self, error: str) -> None:
        await self._end(SettleItem(*self._held, cause=Cause.ERROR, error=error))

    async def leave(self) -> None:
        if self._peer is not None:
            await self._peer.hang_up()
            self._peer = None

    async def _end(self, item: SettleItem) -> None:
        assert self._peer is not None
        assert await self._peer.ask(Settle((item,))) == Settled(b"\0")
        # Take no further task, so that a requeued one stays pending.
        await self.leave()
