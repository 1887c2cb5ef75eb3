"""An application with 0.12.0's whole digests, saved responses, parked failures and failed compensations."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import httpx
from sqlalchemy import orm

import tq
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.remote_worker import remote_worker
from tq.clock import ManualClock
from tq.worker.replay_check.command import CheckOptions, check_replay

DISPENSED = [["aspirin"], ["ann"], "Payment Required", "expired", "POST", "/claims"]
"""The result of `dispense`: what its steps have changed, and what it reads from a saved HTTP error."""


class Base(orm.DeclarativeBase):
    pass


class Patient(Base):
    __tablename__ = "patients"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Bag:
    """A record of a plain class."""

    def __init__(self) -> None:
        self.drugs: list[str] = []


@dataclass
class Register:
    """A record that also holds a client."""

    names: list[str] = field(default_factory=list)
    logger: logging.Logger = field(default_factory=logging.getLogger)


class Pharmacy:
    """Tasks that a release starts and this tree ends. `calls` lists the side effects."""

    def __init__(self, address: str, clock: ManualClock) -> None:
        self.calls: list[str] = []
        self.worker = remote_worker(address, clock)
        self._address = address
        self._apps: list[tq.App] = []
        self._prefix = ""
        self._is_broken = False

    def __enter__(self) -> Pharmacy:
        return self

    def __exit__(self, *_: object) -> None:
        self.worker.close()
        for app in self._apps:
            app.close()

    def serve(self, prefix: str, *, patient_id: int = 1, dose: int = 5, warning: str = "food") -> None:
        """Deploy the tasks. Each option changes an input of a saved step, where a sample would miss it."""
        self.app = tq.App(self._address)
        self._apps.append(self.app)
        self._prefix = prefix
        doses = [*range(1_000), dose, *range(1_000)]
        self._define_dispensing(patient_id, doses, f"{'.' * 5_000}{warning}{'.' * 5_000}")
        self._define_orders()
        self.worker.serve(self.app)

    def _task(self, function: Callable[..., Any]) -> Any:
        name = f"{self._prefix}.pharmacy.{function.__name__}"
        return self.app.task(function, name=name, queue=f"{self._prefix}-pharmacy", max_retries=0)

    def _define_dispensing(self, patient_id: int, doses: list[int], leaflet: str) -> None:
        def check(patient: Patient, doses: list[int], leaflet: str) -> None:
            self.calls.append("check")

        def pack(bag: Bag, register: Register) -> None:
            self.calls.append("pack")
            bag.drugs.append("aspirin")
            register.names.append("ann")

        def claim() -> None:
            self.calls.append("claim")
            request = httpx.Request("POST", "https://insurer.invalid/claims")
            httpx.Response(402, json={"card": "expired"}, request=request).raise_for_status()

        @self._task
        def dispense() -> list[Any]:
            context, bag, register = tq.current(), Bag(), Register()
            patient = Patient(id=patient_id)
            orm.make_transient_to_detached(patient)  # as if it had been loaded
            context.step("check", check, patient, list(doses), leaflet)
            context.step("pack", pack, bag, register)
            try:
                context.step("claim", claim)
            except httpx.HTTPStatusError as error:
                response, request = error.response, error.request
                refusal = [response.reason_phrase, response.json()["card"], request.method, request.url.path]
                context.step("bill", int)
            context.wait_for_signal("collected")
            return [bag.drugs, register.names, *refusal]

        self._dispense = dispense

    def _define_orders(self) -> None:
        @self._task
        def refund() -> None:
            if self._is_broken:
                raise tq.Fatal("the till is closed")
            self.calls.append("refund")

        @self._task
        def order(is_in_stock: bool) -> str:
            context = tq.current()
            context.step("charge", lambda: self.calls.append("charge"))
            context.compensate("refund", refund.si())
            if not is_in_stock:
                raise tq.Fatal("it is out of stock")
            if self._is_broken:
                raise RuntimeError("the wholesaler is down")
            return "ordered"

        self._order = order

    def start_work(self, prefix: str) -> None:
        """Leave saved steps, a task that is parked by default, and one whose compensation has failed."""
        self.serve(prefix)
        self._is_broken = True
        self._dispense.options(task_id=task_id(prefix, "dispense")).send()
        self._order.options(task_id=task_id(prefix, "delayed order")).send(is_in_stock=True)
        self._order.options(task_id=task_id(prefix, "refused order")).send(is_in_stock=False)
        self.worker.drain()

    def check_replay(self) -> list[str]:
        return asyncio.run(check_replay(self.app, CheckOptions())).lines()

    def handle(self, name: str) -> tq.Handle[Any]:
        return self.app.handle(task_id(self._prefix, name))
