"""An application with 0.11.0's steps that change their inputs, starting signals and uncompensated work."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import tq
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.auction import OBJECTS, PHOTO
from tests.integration.compatibility.remote_worker import remote_worker
from tests.integration.compatibility.travel import KEYS
from tq.clock import ManualClock
from tq.worker.replay_check.command import CheckOptions, check_replay

CATALOGUE = "https://supplier.invalid/parts?page=2"
"""A URL with a query, which only a calling task gets whole from a saved exception."""


@dataclass
class Bicycle:
    colour: str
    parts: list[str] = field(default_factory=list)
    prices: dict[str, int] = field(default_factory=dict)
    labels: set[str] = field(default_factory=set)
    photo: bytes = b""


ASSEMBLED = Bicycle("red", ["frame", "wheel"], {"frame": 90}, {"new"}, PHOTO)


class OutOfStock(Exception):
    def __init__(self, url: str) -> None:
        super().__init__("out of stock")
        self.url = url


class Workshop:
    """Tasks that a release starts and this tree ends. `calls` lists the side effects."""

    def __init__(self, address: str, clock: ManualClock, directory: Path = Path()) -> None:
        self.calls: list[str] = []
        self.worker = remote_worker(address, clock)
        self._address = address
        self._objects = (directory / OBJECTS).absolute().as_uri()
        self._apps: list[tq.App] = []
        self._prefix = ""
        self._is_broken = False

    def __enter__(self) -> Workshop:
        return self

    def __exit__(self, *_: object) -> None:
        self.worker.close()
        for app in self._apps:
            app.close()

    def serve(self, prefix: str, metal: str = "steel") -> None:
        """Deploy the tasks. Another metal changes an argument of the first saved step."""
        offload = tq.Offload(self._objects, above="1KiB")
        self.app = tq.App(self._address, encryption=tq.Encryption(keys=KEYS), offload=offload)
        self._apps.append(self.app)
        self._prefix = prefix
        self._define_assembly(metal)
        self._define_repairs()
        self.worker.serve(self.app)

    def _task(self, function: Callable[..., Any], **options: Any) -> Any:
        name = f"{self._prefix}.workshop.{function.__name__}"
        return self.app.task(function, name=name, queue=f"{self._prefix}-workshop", max_retries=0, **options)

    def _define_assembly(self, metal: str) -> None:
        def weld(bicycle: Bicycle, metal: str) -> None:
            self.calls.append(f"weld {metal}")
            bicycle.parts.append("frame")
            bicycle.prices["frame"] = 90
            bicycle.labels.add("new")

        def mount(parts: list[str]) -> None:
            self.calls.append("mount")
            parts.append("wheel")
            raise ValueError("the second wheel is bent")

        def photograph(bicycle: Bicycle) -> None:
            self.calls.append("photograph")
            bicycle.photo = PHOTO

        @self._task
        def order() -> None:
            self.calls.append("order")
            raise OutOfStock(CATALOGUE)

        @self._task
        def paint(bicycle: Bicycle) -> None:
            self.calls.append("paint")

        @self._task
        def strip(_: None, bicycle: Bicycle) -> None:
            self.calls.append("strip")

        @self._task
        def assemble() -> tuple[Bicycle, int, str]:
            context, bicycle, hours, url = tq.current(), Bicycle("red"), 0, ""

            def count() -> None:
                nonlocal hours
                hours += 3

            context.step("weld", weld, bicycle, metal)
            context.call("paint", paint.s(bicycle), compensate=strip.s(bicycle))
            try:
                context.step("mount", mount, bicycle.parts)
            except ValueError:
                context.step("count", count)
            try:
                context.call("order", order.s())
            except OutOfStock as failure:
                url = failure.url
            context.wait_for_signal("deployed")
            context.step("photograph", photograph, bicycle)
            context.wait_for_signal("collected")
            return bicycle, hours, url

        self._assemble = assemble

    def _define_repairs(self) -> None:
        def desk(customer: str) -> None:
            tq.current().poll_signal("request")
            tq.current().wait_for_signal("close")

        @self._task
        def clean() -> None:
            if self._is_broken:
                raise tq.Fatal("there is no water")

        @self._task
        def dry() -> None:
            if not self._is_broken:
                tq.current().wait_for_signal("dried")

        @self._task
        def repair() -> None:
            tq.current().call("wash", tq.group(clean.s(), dry.s()))

        self._desk = self._task(desk, unique="{customer}")
        self._repair = repair

    def start_work(self, prefix: str) -> None:
        """Leave changed inputs, an unread starting signal, and a cancelled and a retried group of repairs."""
        self.serve(prefix)
        self._assemble.options(task_id=task_id(prefix, "assemble")).send()
        self._desk.options(task_id=task_id(prefix, "desk")).send("ann")
        self._send_repair("dropped repairs")
        self.worker.drain()
        self._desk.s("ann").signal("request", start=True)
        self.handle("dropped repairs").cancel(force=True)

        self._is_broken = True
        self._send_repair("retried repairs")
        self.worker.drain()
        self._is_broken = False
        assert self.app.client.retry_tasks(
            metadata="job=retried repairs", status="dead_letter", top_level=True
        )

        self.serve(prefix)
        self.handle("assemble").signal("deployed")
        self.worker.drain()

    def _send_repair(self, name: str) -> None:
        repair = self._repair.options(task_id=task_id(self._prefix, f"member of {name}")).s()
        tq.group(repair).options(task_id=task_id(self._prefix, name), metadata={"job": name}).send()

    def check_replay(self) -> list[str]:
        return asyncio.run(check_replay(self.app, CheckOptions())).lines()

    def handle(self, name: str) -> tq.Handle[Any]:
        return self.app.handle(task_id(self._prefix, name))
