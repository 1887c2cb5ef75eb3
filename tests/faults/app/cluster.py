"""Three nodes on small disks, with the certificates and keys that `tq-admin` makes."""

import json
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import yaml

from lab.cluster import Brokers
from lab.network import Direct
from lab.processes import READY_SECONDS_MAX, program, wait_until
from lab.small_disk import SmallDisk, small_disk
from tests.faults.app.gates import Gate, Gates
from tq import Client
from tq.broker.backup.archive import Archive, Generation
from tq.client.tls import client_context
from tq.messages import CreateNamespace
from tq.model.parsing import to_epoch_ms

NODES = ("n1", "n2", "n3")
DISK_BYTES = 300 * 1024**2
RESERVE_BYTES = DISK_BYTES // 3
ELECTION_MS = 2_000
STAGING = "staging"
LOG_INTERVAL_SECONDS = 1
BACKUP_SECONDS_MAX = 120


class Access(NamedTuple):
    """How programs reach one namespace."""

    address: str
    web_key: str
    worker_key: str


class Cluster:
    """Starts the nodes, and registers their end with `stack`. The disks last for `lifetime_s`.

    Production is in `default`, with the keys of `tq-admin init`. Staging has a namespace and keys of its own.
    """

    def __init__(self, directory: Path, stack: ExitStack, *, lifetime_s: int) -> None:
        self._secrets = directory / "init"
        self._backup_url, self._generation = (directory / "backup").as_uri(), 1
        self.gates = Gates(Gate(), Gate())
        self.ca_path = str(self._secrets / "ca.pem")
        self.disks = {
            name: stack.enter_context(small_disk(directory / f"{name}-disk", DISK_BYTES, lifetime_s))
            for name in NODES
        }
        network = stack.enter_context(closing(Direct(NODES)))
        hosts = {name: network.address_of(name).host for name in NODES}
        _admin("init", "--nodes", ",".join(hosts.values()), str(self._secrets))
        auth = yaml.safe_load((self._secrets / "cluster.yaml").read_text())["auth"]
        web, worker = _create_staging_key("producer"), _create_staging_key("worker")
        auth["api_keys"] += [web["entry"], worker["entry"]]

        def sections(name: str) -> dict[str, dict[str, object]]:
            home = self._secrets / "hosts" / hosts[name]
            ca, cert, key = (str(home / file) for file in ("ca.pem", "broker.pem", "broker.key"))
            return {
                "auth": auth,
                "backup": {"directory": self._backup_url, "log_interval_seconds": LOG_INTERVAL_SECONDS},
                "api": {"enable_tls": True, "tls_cert_path": cert, "tls_key_path": key},
                "raft": {"secret": self._key("raft"), "tls_ca": ca, "tls_cert": cert, "tls_key": key},
            }

        self.brokers = Brokers(
            directory,
            network,
            NODES,
            data_dir=lambda name: self.disks[name].path / "data",
            command=lambda name: (*self.disks[name].enter, program("tq-broker")),
            election_ms=ELECTION_MS,
            sections=sections,
        )
        stack.callback(self.brokers.close)
        self.production = Access(self.brokers.addresses, self._key("app"), self._key("worker"))
        self.staging = Access(f"tq://{self.brokers.addresses}/{STAGING}", web["key"], worker["key"])
        self._start()

    def connect(self, access: Access) -> Client:
        """Return an operator's client."""
        tls = client_context(self.ca_path)
        return Client(access.address, api_key=self._key("operator"), tls=tls, timeout=READY_SECONDS_MAX)

    def find_words(self, length: int) -> set[str]:
        """Return the runs of so many lower-case letters in a node's uncompressed files."""
        pattern, found = re.compile(b"[a-z]{%d}" % length), set()
        for path in self.disks[NODES[0]].outside.rglob("*.log"):
            with suppress(FileNotFoundError):
                found.update(word.decode() for word in pattern.findall(path.read_bytes()))
        return found

    def wait_for_backup(self, time: datetime) -> None:
        """Wait until the present cluster's backup reaches past this time."""
        generation, time_ms = (
            Generation(Archive(self._backup_url), self._generation),
            to_epoch_ms(time, "time"),
        )
        wait_until(
            lambda: any(span.last_ms > time_ms for span in generation.listing().spans()),
            BACKUP_SECONDS_MAX,
            what=lambda: f"generation {self._generation} of the backup does not reach {time}",
            every=0.2,
        )

    def lose_and_restore(self, until: datetime) -> None:
        """Kill the nodes, and replace the data of each by the backup as of this time."""

        def restore(disk: SmallDisk) -> None:
            shutil.rmtree(disk.outside / "data")
            options = (f"--data-dir={disk.path / 'data'}", f"--until={until.isoformat()}", "--cluster")
            command = [*disk.enter, program("tq-admin"), "restore", self._backup_url, *options]
            subprocess.check_output(command, timeout=BACKUP_SECONDS_MAX)

        self.brokers.kill(*NODES)
        with ThreadPoolExecutor(len(NODES)) as pool:
            list(pool.map(restore, self.disks.values()))
        self._generation += 1

    def start_all(self) -> None:
        for name in NODES:
            self.brokers.start(name)
        for name in NODES:
            self.brokers.ready(name)
        self.brokers.wait_for_leader()

    def _start(self) -> None:
        self.brokers.form()
        with self.connect(self.production) as client:
            client.call(CreateNamespace(STAGING))

    def _key(self, name: str) -> str:
        return (self._secrets / "secrets" / f"{name}.key").read_text().strip()


def _create_staging_key(role: str) -> dict:
    arguments = ("keys", "create", f"{STAGING}-{role}", f"--role={role}", f"--namespace={STAGING}")
    return json.loads(_admin(*arguments, "--format=json"))


def _admin(*arguments: str) -> bytes:
    return subprocess.check_output([program("tq-admin"), *arguments], timeout=READY_SECONDS_MAX)
