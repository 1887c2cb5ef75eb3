"""A worker that holds back results, and tasks that wait at gates."""

import asyncio
import os
from contextlib import asynccontextmanager
from pathlib import Path

from lab.processes import wait_until
from tests.integration.worker.harness import running_worker
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq import App
from tq.app.values.serialization import pack_arguments
from tq.clock import ManualClock
from tq.messages import Deliver, Delivery
from tq.model import ids
from tq.worker.link import result_sender
from tq.worker.runtime import WorkerOptions

COUNT = 5


def step(gate, fails):
    if gate:
        Path(gate, "start").touch()
        wait_until(Path(gate, "end").exists, DEADLINE_S, what=lambda: "the gate stayed closed")
    if fails == "crash":
        os._exit(3)
    if fails:
        raise ValueError("as asked")


async def async_step(gate, fails):
    await asyncio.to_thread(step, gate, fails)


app, process_app = App(), App()
app.task(name="thread")(step)
app.task(name="async")(async_step)
app.task(name="new")(step)
process_app.task(name="process", kind="process")(step)


class Scene:
    """A worker with one slot, and two gates at which its tasks can wait."""

    def __init__(self, it, clock, kind, directory):
        self.it, self.clock, self.kind = it, clock, kind
        self.gates = [directory / "first", directory / "second"]
        for gate in self.gates:
            gate.mkdir()

    def deliver(self, *calls, may_hold_back=True, task_type=None, **fields):
        """Push a task for each (gate, fails), and return their leases."""
        name, leases = task_type or self.kind, {}
        for gate, fails in calls:
            payload = pack_arguments((str(gate), fails), {}, of=name)
            task = Delivery(ids.new_id(), 1, name, payload, 1, 60_000, "default", 150, 1, 3)
            leases[task.task_id, 1] = task._replace(**{"is_prefetched": True} | fields)
        self.it.broker.leased.update(leases)
        self.it.broker.peers[0].push(Deliver(tuple(leases.values()), may_hold_back))
        return list(leases)

    def open(self, gate):
        (self.gates[gate] / "end").touch()

    async def is_held(self, count):
        """Wait until this many results are unacknowledged, and return whether a round trip leaves them so."""
        await async_wait_until(lambda: self.it.session.results.count == count)
        await self.it.session.connection.caught_up()
        return len(self.it.broker.settle_frames) == 1

    async def causes(self, keys):
        return [(await self.it.broker.settlement(key)).cause for key in keys]


QUICK = ("", False)


@asynccontextmanager
async def holding_back(kind, directory, monkeypatch, hold_back_s=3600):
    """With no prefetch of its own the worker takes no samples, so the count stays as it is set here."""
    monkeypatch.setattr(result_sender, "HOLD_BACK_S_MAX", hold_back_s)
    options = WorkerOptions(concurrency=1, prefetch=0, app_path=f"{__name__}:process_app")
    clock = ManualClock()
    async with running_worker(process_app if kind == "process" else app, options, clock=clock) as it:
        scene = Scene(it, clock, kind, directory)
        await scene.causes(scene.deliver(QUICK))  # now the type is known to be short
        await async_wait_until(lambda: not it.session.results.count)
        it.session.prefetch.hold_back_count = COUNT
        try:
            yield scene
        finally:
            scene.open(0)
            scene.open(1)
