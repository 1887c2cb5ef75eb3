"""One copy of the application: its database, vendor, workers and web service."""

import os
import random
from contextlib import ExitStack
from pathlib import Path
from uuid import UUID

from sqlalchemy import create_engine, func, select

from examples.document_pipeline.app import OFFLOAD_ABOVE_BYTES
from examples.document_pipeline.database import Base, Document, outbox
from examples.document_pipeline.fake_vendor import FakeVendor
from lab.ports import ReservedPort
from lab.processes import Process, program, start_worker
from tests.faults.app.cluster import Access, Cluster
from tests.faults.app.judge import Lost
from tests.faults.app.releases import AUDITS, write_release
from tests.support.paths import ROOT
from tq import App, Encryption, Offload
from tq.client.tls import client_context

WORKERS = 2
REVIEW_SECONDS = 8
HEARTBEAT_SECONDS = 5
TASK_KEY = bytes(range(32)).hex()
"""Staging has the same one, so that a worker would run the other's task rather than fail to decrypt it."""


class Deployment:
    """Starts the vendor and the web service, and registers their end with `stack`."""

    def __init__(
        self,
        directory: Path,
        stack: ExitStack,
        rng: random.Random,
        cluster: Cluster,
        access: Access,
        *,
        database_url: str,
        replays_failures: bool,
    ) -> None:
        directory.mkdir()
        self.directory, self.cluster, self._access = directory, cluster, access
        self._replays_failures = replays_failures
        self.operator = stack.enter_context(cluster.connect(access))

        self.engine = create_engine(database_url)
        stack.callback(self.engine.dispose)
        Base.metadata.create_all(self.engine)
        AUDITS.create(self.engine)

        self.vendor = FakeVendor(random.Random(rng.random()))
        self.objects = directory / "objects"
        self._env = {
            "DATABASE_URL": database_url,
            "VENDOR_URL": stack.enter_context(self.vendor.serve()),
            "OFFLOAD_URL": self.objects.as_uri(),
            "REVIEW_SECONDS": str(REVIEW_SECONDS),
            "TASK_KEY": TASK_KEY,
            "TQ_BROKER_ADDR": access.address,
            "TQ_TLS_CA": cluster.ca_path,
            "PYTHONPATH": os.pathsep.join((str(directory), str(ROOT))),
        }

        self.workers: list[Process] = []
        self.workers_started = 0
        self.retried: set[UUID] = set()
        """The documents whose tasks a typo has parked, and an operator has retried."""
        self.lost = Lost()
        stack.callback(lambda: [worker.kill() for worker in self.workers])
        self._release_number = 0
        self.release()
        self._port = stack.enter_context(ReservedPort()).number
        self.url = f"http://127.0.0.1:{self._port}"
        self.start_web()
        stack.callback(lambda: self.web.kill())  # noqa: PLW0108  a fault replaces it

    def release(self) -> None:
        """Make the workers that start from now on run the next release."""
        self._release_number += 1
        self.select_build()

    def select_build(self, typo: str = "") -> None:
        """Make the workers that start from now on run the present release, or a broken copy of it."""
        number = self._release_number
        name = f"release_{number}_typo_{typo}" if typo else f"release_{number}"
        self._app = write_release(
            self.directory, name, number, replays_failures=self._replays_failures, typo=typo
        )

    def add_workers(self, number: int) -> None:
        """Return once they are ready."""
        arguments = (self._app, f"--heartbeat-interval={HEARTBEAT_SECONDS}")
        env = {**self._env, "TQ_API_KEY": self._access.worker_key, "TQ_RELEASE": self._app.partition(":")[0]}
        for _ in range(number):
            self.workers_started += 1
            name = f"worker-{self.workers_started}"
            self.workers.append(
                start_worker(self.directory, self._access.address, *arguments, name=name, env=env)
            )
        for worker in self.workers[-number:]:
            worker.wait_for_event("ready")

    def start_web(self) -> None:
        command = [program("uvicorn"), "examples.document_pipeline.web:api", f"--port={self._port}"]
        env = {**self._env, "TQ_API_KEY": self._access.web_key}
        self.web = Process([*command, "--no-access-log"], log_path=self.directory / "web.log", env=env)

    def make_app(self) -> App:
        """Return an App that has the web service's settings and no tasks."""
        return App(
            self._access.address,
            api_key=self._access.web_key,
            tls=client_context(self.cluster.ca_path),
            send_timeout="5s",
            encryption=Encryption({"k1": bytes.fromhex(TASK_KEY)}),
            offload=Offload(self.objects.as_uri(), above=OFFLOAD_ABOVE_BYTES),
        )

    def count_outbox_rows(self) -> int:
        with self.engine.connect() as connection:
            return connection.scalar(select(func.count()).select_from(outbox.table))

    def read_effects(self) -> tuple[int, set[int]]:
        """Return the length of the ledger, and the previews that the database names."""
        with self.engine.connect() as connection:
            return len(self.vendor.ledger), set(connection.scalars(select(Document.preview))) - {None}

    def note_lost_since(self, effects: tuple[int, set[int]]) -> None:
        """Tell the judge that a restore has lost what happened since this call of `read_effects`."""
        receipts, previews = self.read_effects()
        self.lost.receipts.update(range(effects[0], receipts))
        self.lost.previews.update(previews - effects[1])

    def count_unfinished(self) -> int:
        """Count the tasks in the outbox, and then those in the broker, where they move to."""
        rows, queues = self.count_outbox_rows(), self.operator.stats().queues
        return rows + sum(q.pending + q.in_progress + q.scheduled + q.blocked + q.retrying for q in queues)

    def find_exits(self) -> list[str]:
        """Describe the programs that have ended by themselves."""
        programs = (self.web, *self.workers, *self.cluster.brokers.processes.values())
        return [
            f"{each.log_path} ends with an exit:\n{each.log_tail()}"
            for each in programs
            if not each.is_running
        ]
