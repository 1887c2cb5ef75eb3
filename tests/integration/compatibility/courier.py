"""An application with 0.8.0's `ctx.send` and `ctx.send_signal`."""

import asyncio
import inspect
from pathlib import Path

import tq
from tests.integration.compatibility.remote_worker import remote_worker
from tests.integration.compatibility.rental import HISTORIES
from tq.app.context import TaskContext
from tq.clock import ManualClock
from tq.worker.replay_check.command import CheckOptions, check_replay

START = {"start": True} if "start" in inspect.signature(TaskContext.send_signal).parameters else {}
IN_TRANSIT, LOST = "in transit", "lost"
"""The names of the recorded parcels. The task of the first waits, and that of the second has failed."""


class Courier:
    """A task that has sent work and signals under a release, and that this tree ends.

    notices: the parcels for which the sent task has run.
    """

    def __init__(self, address: str, clock: ManualClock) -> None:
        self.app = tq.App(address, replay="strict")
        self.notices: list[str] = []
        self.worker = remote_worker(address, clock)
        self._is_broken = False

    def __enter__(self) -> Courier:
        return self

    def __exit__(self, *_: object) -> None:
        self.worker.close()
        self.app.close()

    def serve(self, prefix: str) -> None:
        @self.app.task(name=f"{prefix}.notify", queue="courier")
        def notify(parcel: str) -> str:
            self.notices.append(parcel)
            return f"{parcel} notified"

        @self.app.task(name=f"{prefix}.track", queue="courier", unique="{parcel}")
        def track(parcel: str) -> list[str]:
            places = []
            while (place := tq.current().wait_for_signal("scan")) != "door":
                places.append(place)
            return places

        @self.app.task(name=f"{prefix}.ship", queue="courier", max_retries=0)
        def ship(parcel: str) -> str:
            context = tq.current()
            notice = context.send("notify", notify.s(parcel))
            context.send_signal("start tracking", track.s(parcel), "scan", "depot", **START)
            context.send_signal("go on tracking", track.s(parcel), "scan", "van", **START)
            if self._is_broken:
                raise tq.Fatal("the van is broken")
            context.wait_for_signal("delivered")
            return notice.id

        self.ship = ship
        self.track = track
        self.worker.serve(self.app)

    def start_work(self, prefix: str) -> None:
        self.serve(prefix)
        self.ship.named(IN_TRANSIT).send(IN_TRANSIT)
        self.worker.drain()
        self.check_replay(save=Path(HISTORIES, f"{prefix}-courier"))
        self._is_broken = True
        self.ship.named(LOST).send(LOST)
        self.worker.drain()

    def check_replay(self, **options: Path) -> list[str]:
        return asyncio.run(check_replay(self.app, CheckOptions(**options))).lines()
