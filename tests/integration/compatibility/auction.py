"""An application with 0.4.0's durable tasks and large values, which a release starts and this tree ends."""

import asyncio
from pathlib import Path
from typing import Any

import tq
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.remote_worker import remote_worker
from tests.integration.compatibility.travel import KEYS
from tq.clock import ManualClock

OBJECTS = "objects"
"""The directory of offloaded values."""
PHOTO = b"\xffphoto" * 400
"""Larger than the App's threshold for offloading."""
REFUSAL = "the bidder's secret is wrong"


class Auction:
    """The application's tasks, and a worker that runs them on request. `calls` lists the side effects."""

    def __init__(self, address: str, clock: ManualClock, directory: Path = Path()) -> None:
        offload = tq.Offload((directory / OBJECTS).absolute().as_uri(), above="1KiB")
        self.app = tq.App(address, encryption=tq.Encryption(keys=KEYS), offload=offload)
        self.app.on_shutdown(self.app.aclose)
        self.calls: list[str] = []
        self._worker = remote_worker(address, clock)
        self._define_sale()
        self._define_race()
        self._define_catalogue()

    def _task(self, function: Any) -> Any:
        return self.app.task(function, name=function.__name__, queue="auction", max_retries=0)

    def _define_sale(self) -> None:
        @self._task
        def hold(lot: int) -> str:
            self.calls.append(f"hold {lot}")
            tq.current().emit("holding")
            return f"lot {lot}"

        @self._task
        def free(lot: str) -> None:
            self.calls.append(f"free {lot}")

        def announce() -> None:
            self.calls.append("announce")
            tq.current().emit("taken back")
            raise tq.OffloadFailed("an exception of tq's own")

        @self._task
        def sell() -> list[Any]:
            context = tq.current()
            lot = context.call("hold", hold.s(7), compensate=free.s(), stream=True)
            try:
                context.step("announce", announce)
            except tq.OffloadFailed:
                context.emit("open")
            reserve = context.poll_signal("reserve", "none")
            first = context.select("first", ["bid", "withdraw"])
            context.progress(0.5, "bidding")
            context.wait_for_signal("close")
            second = context.select("second", ["bid", "withdraw"])
            context.emit("sold")
            return [lot, reserve, list(first), list(second), context.restarts]

        self._sell = sell

    def _define_race(self) -> None:
        async def estimate(name: str, turns: int) -> str:
            self.calls.append(f"estimate {name}")
            for _ in range(turns):
                await asyncio.sleep(0)
            return name

        async def hang() -> None:
            self.calls.append("hang")
            await asyncio.Event().wait()

        async def first_of(*branches: Any) -> Any:
            tasks = [asyncio.create_task(each) for each in branches]
            done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for each in pending:
                each.cancel()
            return done.pop().result()

        @self._task
        async def race() -> list[Any]:
            context, order = tq.current(), []

            async def branch(name: str, turns: int) -> None:
                order.append(await context.astep(name, estimate, name, turns))

            await asyncio.gather(branch("slow", 500), branch("quick", 0))
            winner = await first_of(context.astep("hang", hang), context.astep("win", estimate, "win", 50))
            bid = await first_of(context.await_signal("offer"), context.await_signal("bid"))
            return [order, winner, bid, await context.await_signal("offer")]

        self._race = race

    def _define_catalogue(self) -> None:
        def enlarge(photo: bytes) -> bytes:
            self.calls.append("enlarge")
            return 2 * photo

        @self._task
        def catalogue(photo: bytes) -> bytes:
            context = tq.current()
            context.emit(3 * photo)
            large = context.step("enlarge", enlarge, photo)
            detail = context.wait_for_signal("detail")
            context.wait_for_signal("print")
            return photo + large + detail + context.wait_for_signal("detail")

        @self._task
        def refuse() -> None:
            raise ValueError(REFUSAL)

        self._catalogue, self._refuse = catalogue, refuse

    def __enter__(self) -> Auction:
        self._worker.serve(self.app)
        return self

    def __exit__(self, *_: object) -> None:
        self._worker.close()
        self.app.close()

    def start_work(self, prefix: str) -> None:
        """Leave sales with an unread bid, a decided race, offloaded values and an encrypted error."""

        def send(function: Any, name: str, *args: object) -> tq.Handle[Any]:
            return function.options(task_id=task_id(prefix, name)).send(*args)

        sales = [send(self._sell, name) for name in ("sold", "withdrawn", "resold")]
        race = send(self._race, "race")
        catalogues = [send(self._catalogue, name, PHOTO) for name in ("catalogue", "printed")]
        send(self._refuse, "refused")
        self._worker.drain()
        sales[2].cancel()
        self._worker.drain()
        sales[2].retry(restart=True)
        self._worker.drain()
        for sale in sales:
            sale.signal("reserve", "after the poll")
            sale.signal("bid", 10)
            sale.signal("bid", 20)
        race.signal("bid", 30)
        for catalogue in catalogues:
            catalogue.signal("detail", PHOTO)
            catalogue.signal("detail", PHOTO)
        catalogues[1].signal("print")
        self._worker.drain()

    def finish_work(self, prefix: str) -> dict[str, Any]:
        """Close two sales, cancel one, end the other waits and return the results."""
        for name in ("sold", "resold"):
            self.handle(prefix, name).signal("close")
        self.handle(prefix, "withdrawn").cancel()
        self.handle(prefix, "race").signal("offer", 40)
        self.handle(prefix, "catalogue").signal("print")
        self._worker.drain()
        names = ("sold", "resold", "race", "catalogue", "printed")
        return {name: self.handle(prefix, name).result(timeout=30) for name in names}

    def handle(self, prefix: str, name: str) -> tq.Handle[Any]:
        return self.app.handle(task_id(prefix, name))
