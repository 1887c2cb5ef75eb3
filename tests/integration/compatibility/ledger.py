"""An application with 0.7.0's named tasks, published values, idempotency keys and `once.step`."""

import asyncio
from pathlib import Path
from typing import Any

from sqlalchemy import MetaData, create_engine, orm

import tq
from tests.integration.compatibility.remote_worker import remote_worker
from tests.integration.compatibility.rental import HISTORIES
from tq.clock import ManualClock
from tq.integrations.sqlalchemy import Once
from tq.worker.replay_check.command import CheckOptions, check_replay

DATABASE = "ledger.db"
WAITING, FAILED, ENDED = 7, "façade", 9
"""The business keys of the recorded bills."""


class Ledger:
    """A task that a release starts and this tree ends.

    charges: the idempotency keys that the provider has received. writes: the bills of the transactions.
    """

    def __init__(self, address: str, clock: ManualClock, directory: Path = Path()) -> None:
        self.app = tq.App(address, replay="strict")
        self.charges: list[str] = []
        self.writes: list[int | str] = []
        self.worker = remote_worker(address, clock)
        self._engine = create_engine(f"sqlite:///{directory / DATABASE}")
        self._once = Once(orm.sessionmaker(self._engine), MetaData())
        self._is_broken = False

    def __enter__(self) -> Ledger:
        return self

    def __exit__(self, *_: object) -> None:
        self.worker.close()
        self.app.close()
        self._engine.dispose()

    def serve(self, prefix: str) -> None:
        def charge() -> str:
            self.charges.append(tq.current().idempotency_key)
            return self.charges[-1]

        def record(_: orm.Session, key: int | str) -> str:
            self.writes.append(key)
            return f"entry {key}"

        @self.app.task(name=f"{prefix}.bill", queue="ledger", max_retries=0)
        def bill(key: int | str) -> str:
            context = tq.current()
            context.publish("stage", "open")
            context.publish("charges", [context.step("charge", charge) for _ in range(2)])
            entry = self._once.step("record", record, key)
            context.publish("stage", "recorded")
            if self._is_broken:
                raise tq.Fatal("the printer is broken")
            context.wait_for_signal("close")
            context.publish("stage", "closed")
            return entry

        self.bill = bill
        self.worker.serve(self.app)

    def start_work(self, prefix: str) -> None:
        self._once.table.create(self._engine, checkfirst=True)
        self.serve(prefix)
        self.bill.named(WAITING).send(WAITING)
        self.bill.named(ENDED).send(ENDED).signal("close")
        self.worker.drain()
        self.check_replay(save=Path(HISTORIES, f"{prefix}-ledger"))
        self._is_broken = True
        self.bill.named(FAILED).send(FAILED)
        self.worker.drain()

    def check_replay(self, **options: Path) -> list[str]:
        return asyncio.run(check_replay(self.app, CheckOptions(**options))).lines()

    def handle(self, key: int | str) -> tq.Handle[Any]:
        return self.bill.named(key).handle()
