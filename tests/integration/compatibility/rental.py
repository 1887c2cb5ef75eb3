"""An application with 0.5.0's deploys and long-lived tasks, which a release starts and this tree ends."""

import asyncio
from pathlib import Path
from typing import Any

import tq
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.remote_worker import remote_worker
from tq.clock import ManualClock
from tq.worker.replay_check.command import CheckOptions, check_replay

HISTORIES = "histories"
"""The directory that `--check-replay --save` has written."""


class Rental:
    """The application's tasks, and a worker that runs them on request. `calls` lists the side effects."""

    def __init__(self, address: str, clock: ManualClock) -> None:
        self.calls: list[str] = []
        self._address = address
        self._apps: list[tq.App] = []
        self._worker = remote_worker(address, clock)

    def __enter__(self) -> Rental:
        return self

    def __exit__(self, *_: object) -> None:
        self._worker.close()
        for app in self._apps:
            app.close()

    def note(self, call: str) -> str:
        self.calls.append(call)
        return call

    def deploy(self, prefix: str, version: str) -> None:
        """Serve the `first` version, the `second` with a patch and a rename, or a `broken` one."""
        self.app = tq.App(self._address, replay="strict")

        def task(function: Any) -> Any:
            name = f"{prefix}.{function.__name__}"
            return self.app.task(function, name=name, queue="rental", max_retries=0)

        @task
        def release() -> None:
            self.note("release")

        @task
        def rent(car: str) -> list[Any]:
            context = tq.current()
            if version == "broken":
                raise NameError("name 'crr' is not defined")
            is_insured = version == "second" and context.patched("insurance")
            if is_insured:
                context.step("insure", self.note, f"insure {car}")
            if version == "second":
                context.renamed("hold", to="reserve")
            held = context.step("reserve" if version == "second" else "hold", self.note, f"hold {car}")
            context.compensate("release", release.si())
            return [held, is_insured, context.wait_for_signal("returned")]

        @task
        def invoice() -> list[str]:
            context = tq.current()
            lines = [context.step(name, self.note, name) for name in ("draft", "send")]
            if version == "first":
                raise tq.Fatal("the invoice is wrong")
            return [*lines, context.wait_for_signal("paid")]

        @task
        def meter(total: int) -> int:
            context = tq.current()
            if total == 3:
                context.wait_for_signal("read")
            if miles := context.wait_for_signal("miles"):
                context.continue_as_new(total + miles)
            return total

        self._rent, self._invoice, self._meter = rent, invoice, meter
        self._apps.append(self.app)
        self._worker.serve(self.app)

    def start_work(self, prefix: str) -> None:
        """Leave rentals of both versions, two parked ones, a retry from a step, and a third round."""

        def send(function: Any, name: str, *args: object) -> tq.Handle[Any]:
            handle = function.options(task_id=task_id(prefix, name)).send(*args)
            self._worker.drain()
            return handle

        self.deploy(prefix, "first")
        send(self._rent, "renamed", "van")
        invoice = send(self._invoice, "invoice")
        self.deploy(prefix, "second")
        send(self._rent, "patched", "bus")
        parked = [send(self._rent, name, "cab") for name in ("parked", "given up")]
        invoice.retry(from_step="send")
        meter = send(self._meter, "meter", 0)
        for miles in (1, 2, 4, 8):
            meter.signal("miles", miles)
        self.app.client.replay_tasks(task_type=f"{prefix}.rent")
        self._worker.drain()
        report = asyncio.run(check_replay(self.app, CheckOptions(save=Path(HISTORIES, prefix))))
        assert not report.mismatches, report.lines()
        self.deploy(prefix, "broken")
        for handle in parked:
            handle.signal("returned", "late")
        self._worker.drain()

    def finish_work(self, prefix: str) -> dict[str, Any]:
        """Cancel one parked task, roll back, end the other waits and return the results."""
        self.deploy(prefix, "second")
        self.handle(prefix, "given up").cancel()
        for name in ("renamed", "patched"):
            self.handle(prefix, name).signal("returned", "full")
        self.handle(prefix, "invoice").signal("paid", "cash")
        self.handle(prefix, "meter").signal("read")
        self.handle(prefix, "meter").signal("miles", 0)
        self._worker.drain()
        names = ("renamed", "patched", "parked", "invoice", "meter")
        return {name: self.handle(prefix, name).result(timeout=30) for name in names}

    def check_histories(self, directory: Path) -> list[str]:
        """Return the report of `--check-replay` for the version that is served."""
        return asyncio.run(check_replay(self.app, CheckOptions(source=directory))).lines()

    def handle(self, prefix: str, name: str) -> tq.Handle[Any]:
        return self.app.handle(task_id(prefix, name))
