"""An application with 0.6.0's asks and `on_exhausted="park"`, which a release starts and this tree ends."""

from contextlib import suppress
from typing import Any

import tq
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.remote_worker import remote_worker
from tests.support.waiting import DEADLINE_S
from tq.clock import ManualClock

IDLE_S = 300
"""How long a tab waits for an order before it closes, and then until it ends."""


class Cafe:
    """The application's tasks, and a worker that runs them on request. `calls` lists the side effects."""

    def __init__(self, address: str, clock: ManualClock) -> None:
        self.app = tq.App(address, replay="strict")
        self.calls: list[str] = []
        self.worker = remote_worker(address, clock)
        self._is_broken = False

    def __enter__(self) -> Cafe:
        return self

    def __exit__(self, *_: object) -> None:
        self.worker.close()
        self.app.close()

    def serve(self, prefix: str) -> None:
        """Each prefix has its own task types, so that starting one's work leaves the other's as it is."""
        self._prefix = prefix

        def task(function: Any, **options: Any) -> Any:
            name = f"{prefix}.{function.__name__}"
            return self.app.task(function, name=name, queue="cafe", max_retries=0, **options)

        @task
        def tab(items: list[str], timeout_s: int) -> list[str]:
            context = tq.current()
            while message := context.receive("next", {"order": str}, timeout=timeout_s, close=True):
                if message.value == "caviar":
                    message.reject("sold out")
                    continue
                if message.value == "wine":
                    context.wait_for_signal("age checked")
                context.step("pour", self.calls.append, f"pour {message.value}")
                items.append(message.value)
                message.reply(len(items))
                if len(items) == 1:
                    context.continue_as_new(items, timeout_s)
            context.sleep("clear the table", IDLE_S)
            return items

        @task
        def refund(name: str) -> None:
            self.calls.append(f"refund {name}")

        def bake() -> str:
            if self._is_broken:
                raise NameError("name 'ovn' is not defined")
            return "cake"

        def cater(name: str) -> str:
            context = tq.current()
            context.step("charge", self.calls.append, f"charge {name}")
            context.compensate("refund", refund.si(name))
            return context.call("bake", child.si()) if name == "caller" else context.step("bake", bake)

        child = task(bake)
        self._tab = tab
        self._cater = task(cater, on_exhausted="park")
        self.worker.serve(self.app)

    def start_work(self, prefix: str) -> None:
        self.serve(prefix)
        self._start_catering()
        self._start_tabs()

    def _start_catering(self) -> None:
        """Leave four parked tasks, of which one was retried before, and one cancelled without its refund."""
        self._is_broken = True
        for name in ("retried", "caller", "refunded", "dropped", "written off"):
            self._send(self._cater, name, name)
        self.handle("retried").retry()
        self.handle("written off").cancel(compensate=False)
        self.worker.drain()

    def _start_tabs(self) -> None:
        """Leave a closed tab, an idle one, a cancelled one, and one with an ask in each state.

        The answer to `tea` is from an earlier round, `wine` is read but not answered, and `water` is unread.
        """
        self._send(self._tab, "closed", ["soup"], 0)
        for name in ("idle", "cancelled", "busy"):
            self._send(self._tab, name, [], IDLE_S)
        for item in ("tea", "milk", "caviar", 7, "wine", "water"):
            self.order("busy", item)
        for item in ("tea", "wine"):
            self.order("cancelled", item)
        self.handle("cancelled").cancel()

    def _send(self, function: Any, name: str, *args: object) -> None:
        function.options(task_id=self.handle(name).id).send(*args)
        self.worker.drain()

    def order(self, name: str, item: object) -> None:
        """Ask with the item as the key, and run the task without waiting for its answer."""
        with suppress(TimeoutError):
            self.handle(name).ask("order", item, key=str(item), timeout=0)
        self.worker.drain()

    def answer(self, name: str, item: object) -> Any:
        """Return the answer to an earlier `order`."""
        return self.handle(name).ask("order", key=str(item), timeout=DEADLINE_S)

    def handle(self, name: str) -> tq.Handle[Any]:
        return self.app.handle(task_id(self._prefix, f"cafe/{name}"))
