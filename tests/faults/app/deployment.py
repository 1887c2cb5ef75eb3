"""The application as in production: PostgreSQL, three secured nodes, workers and the web service."""

from __future__ import annotations

import os
import random
import subprocess
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path

import yaml
from sqlalchemy import create_engine

from examples.document_pipeline.database import Base
from examples.document_pipeline.fake_vendor import FakeVendor
from lab.cluster import Brokers
from lab.network import Direct
from lab.ports import ReservedPort
from lab.processes import READY_SECONDS_MAX, Process, program, start_worker, wait_until
from lab.servers import PostgresServer
from lab.small_disk import small_disk
from tests.faults.app.releases import AUDITS, write_release
from tests.support.paths import ROOT
from tq import Client
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.client.tls import client_context

NODES = ("n1", "n2", "n3")
DISK_BYTES = 300 * 1024**2
RESERVE_BYTES = DISK_BYTES // 3
WORKERS = 2
REVIEW_SECONDS = 8
ELECTION_MS = 2_000
HEARTBEAT_SECONDS = 5


class Deployment:
    """Starts everything, and registers its end with `stack`. The disks last for `lifetime_s`."""

    def __init__(
        self,
        directory: Path,
        stack: ExitStack,
        rng: random.Random,
        *,
        lifetime_s: int,
        replays_failures: bool,
    ) -> None:
        self._directory, self._replays_failures = directory, replays_failures
        self._secrets = directory / "init"
        self.disks = {
            name: stack.enter_context(small_disk(directory / f"{name}-disk", DISK_BYTES, lifetime_s))
            for name in NODES
        }
        self.brokers = stack.enter_context(closing(self._secured_cluster(stack)))
        for name in NODES:
            self.brokers.start(name)

        postgres = stack.enter_context(PostgresServer(fsync=False))
        database_url = postgres.url.replace("postgresql:", "postgresql+psycopg:")
        self.engine = create_engine(database_url)
        stack.callback(self.engine.dispose)
        Base.metadata.create_all(self.engine)
        AUDITS.create(self.engine)

        self.vendor = FakeVendor(random.Random(rng.random()))
        self._env = {
            "DATABASE_URL": database_url,
            "VENDOR_URL": stack.enter_context(self.vendor.serve()),
            "REVIEW_SECONDS": str(REVIEW_SECONDS),
            "TQ_BROKER_ADDR": self.brokers.addresses,
            "TQ_TLS_CA": str(self._secrets / "ca.pem"),
            "PYTHONPATH": os.pathsep.join((str(directory), str(ROOT))),
        }
        self.operator = stack.enter_context(self._connect())

        self.workers: list[Process] = []
        stack.callback(lambda: [worker.kill() for worker in self.workers])
        self._worker_numbers, self._release_numbers = count(1), count(1)
        self.release()
        self.add_workers(WORKERS)
        port = stack.enter_context(ReservedPort()).number
        self.url = f"http://127.0.0.1:{port}"
        self.web = self._start_web(port)
        stack.callback(self.web.kill)

    def release(self) -> None:
        """Make the workers that start from now on run the next release."""
        number = next(self._release_numbers)
        self._app = write_release(self._directory, number, replays_failures=self._replays_failures)

    def add_workers(self, number: int) -> None:
        """Return once they are ready."""
        arguments = (self._app, "--concurrency=auto", f"--heartbeat-interval={HEARTBEAT_SECONDS}")
        env = {**self._env, "TQ_API_KEY": self._key("worker")}
        for _ in range(number):
            name = f"worker-{next(self._worker_numbers)}"
            self.workers.append(
                start_worker(self._directory, self.brokers.addresses, *arguments, name=name, env=env)
            )
        for worker in self.workers[-number:]:
            worker.wait_for_event("ready")

    def find_exits(self) -> list[str]:
        """Describe the programs that have ended by themselves."""
        programs = (self.web, *self.workers, *map(self.brokers.process, NODES))
        return [
            f"{each.log_path} ends with an exit:\n{each.log_tail()}"
            for each in programs
            if not each.is_running
        ]

    def _secured_cluster(self, stack: ExitStack) -> Brokers:
        """Take the certificates, keys and permissions from `tq-admin init`."""
        network = stack.enter_context(closing(Direct(NODES)))
        hosts = {name: network.address_of(name).host for name in NODES}
        init = [program("tq-admin"), "init", "--nodes", ",".join(hosts.values()), str(self._secrets)]
        subprocess.run(init, check=True, stdout=subprocess.DEVNULL, timeout=READY_SECONDS_MAX)
        auth = yaml.safe_load((self._secrets / "cluster.yaml").read_text())["auth"]

        def sections(name: str) -> dict[str, dict[str, object]]:
            home = self._secrets / "hosts" / hosts[name]
            ca, cert, key = (str(home / file) for file in ("ca.pem", "broker.pem", "broker.key"))
            return {
                "auth": auth,
                "api": {"enable_tls": True, "tls_cert_path": cert, "tls_key_path": key},
                "raft": {"secret": self._key("raft"), "tls_ca": ca, "tls_cert": cert, "tls_key": key},
            }

        return Brokers(
            self._directory,
            network,
            NODES,
            data_dir=lambda name: self.disks[name].path / "data",
            command=lambda name: (*self.disks[name].enter, program("tq-broker")),
            election_ms=ELECTION_MS,
            sections=sections,
        )

    def _connect(self) -> Client:
        """Return the operator's client, once the cluster supports every feature."""
        for name in NODES:
            self.brokers.ready(name)
        self.brokers.wait_for_leader()
        tls = client_context(self._env["TQ_TLS_CA"])
        client = Client(
            self.brokers.addresses, api_key=self._key("operator"), tls=tls, timeout=READY_SECONDS_MAX
        )
        wait_until(
            lambda: {member.cluster_version for member in client.cluster().members} == {SUPPORTED_VERSION},
            READY_SECONDS_MAX,
            what=lambda: "the cluster version has not risen",
            every=0.1,
        )
        return client

    def _start_web(self, port: int) -> Process:
        command = [
            program("uvicorn"),
            "examples.document_pipeline.web:api",
            f"--port={port}",
            "--no-access-log",
        ]
        env = {**self._env, "TQ_API_KEY": self._key("app")}
        return Process(command, log_path=self._directory / "web.log", env=env)

    def _key(self, name: str) -> str:
        return (self._secrets / "secrets" / f"{name}.key").read_text().strip()
