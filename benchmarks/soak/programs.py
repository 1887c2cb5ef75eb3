"""Starts, replaces and measures the soak's brokers, workers and sender."""

import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.harness import ROOT
from benchmarks.soak.growth import Sample
from benchmarks.soak.measuring import measure
from lab.generated_cluster import HOSTS, GeneratedCluster
from lab.hosts.senders import sdk_of
from lab.processes import Process, program

RETENTION_S = 120
BROKERS = dict(zip(("first broker", "second broker", "third broker (killed)"), HOSTS, strict=True))
KILLED_BROKER = list(BROKERS)[-1]
WORKER = "worker"
REDEPLOYED_WORKER = "worker (redeployed)"
CELERY_WORKER = "Celery worker"
NODE = "Node worker"
SENDER = "sender"


class Programs:
    """Each program has a name, a log in `directory`, and a directory for its files. Thread-safe."""

    def __init__(self, directory: Path) -> None:
        retention = {"completed_task_retention_days": RETENTION_S / 86_400}
        self.cluster = GeneratedCluster(directory / "init", {"persistence": retention})
        self.processes: dict[str, Process] = {}
        self._directory = directory
        self._files: dict[str, Path] = {}
        self._starting = threading.Lock()

    def start_servers(self) -> None:
        """Start the brokers and the workers, and wait until they are ready."""
        for name in BROKERS:
            self.start_broker(name)
        for name in BROKERS:
            self.processes[name].wait_for_event("cluster_version_raised")
        self.start_worker(WORKER)
        self.start_worker(REDEPLOYED_WORKER)
        celery = [program("celery"), "-A", "benchmarks.soak.celery_tasks", "worker", "--concurrency", "1"]
        self._start(CELERY_WORKER, celery, self.cluster.client_env("worker"))
        node = ["node", str(Path(__file__).with_name("node.mjs")), str(sdk_of(ROOT))]
        self._start(NODE, node, self.cluster.client_env("worker")).wait_for_event("ready")

    def start_broker(self, name: str) -> Process:
        host = BROKERS[name]
        self._files[name] = self.cluster.data_dir(host)
        command = [program("tq-broker"), "--config", str(self.cluster.config_path(host))]
        return self._start(name, command, self.cluster.broker_env(host))

    def start_worker(self, name: str) -> Process:
        options = ("--concurrency", "16", "--queues", "default,mail", "--log-format", "json")
        command = [program("tq-worker"), "benchmarks.soak.tasks:app", *options]
        return self._start(name, command, self.cluster.client_env("worker"))

    def start_sender(self, seconds: float, rate: int) -> None:
        command = [sys.executable, "-m", "benchmarks.soak.sender", str(seconds), str(rate)]
        self._start(SENDER, command, self.cluster.client_env("app")).wait_for_event("ready")

    def sample(self, at_s: float) -> list[Sample]:
        with self._starting:
            processes = dict(self.processes)
        return [
            Sample(name, kind, at_s, value)
            for name, process in processes.items()
            for kind, value in measure(process.pid, self._files[name]).items()
        ]

    def close(self) -> None:
        for process in reversed(self.processes.values()):
            process.kill()
        self.cluster.close()

    def _start(self, name: str, command: Sequence[str], env: Mapping[str, str]) -> Process:
        stem = "-".join(word.strip("()") for word in name.lower().split())
        home = self._directory / stem
        home.mkdir(exist_ok=True)
        self._files.setdefault(name, home)
        env = {**env, "PYTHONPATH": str(ROOT), "TMPDIR": str(home), "SOAK_RETENTION_S": str(RETENTION_S)}
        with self._starting:
            process = Process(command, log_path=self._directory / f"{stem}.log", env=env, directory=home)
            self.processes[name] = process
        return process
