"""Start, kill, pause and query a cluster's brokers, and track leadership from their logs."""

import json
import signal
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from lab.network import AddressPlan
from lab.processes import LOG_POLL_SECONDS, READY_SECONDS_MAX, Process, program, wait_until

SECRET = "not a secret but long enough to be one"
DEPTH_MAX = 10_000_000
EXIT_SECONDS_MAX = 60.0
"""The broker's 10 s shutdown limit, plus time for the kernel to finish a write to a slow disk."""


class Role(NamedTuple):
    """The role that a node last logged."""

    term: int
    name: str


class Brokers:
    """Nodes n1, n2, ... of one cluster, each in its own directory."""

    def __init__(
        self,
        directory: Path,
        network: AddressPlan,
        names: Sequence[str],
        *,
        founders: Sequence[str] | None = None,
        data_dir: Callable[[str], Path] | None = None,
        env: Callable[[str], dict[str, str]] = lambda _: {},
        command: Callable[[str], Sequence[str]] = lambda _: [program("tq-broker")],
        election_ms: int = 1000,
        persistence: dict[str, object] | None = None,
        sections: Callable[[str], Mapping[str, Mapping[str, object]]] = lambda _: {},
        may_fork: bool = False,
    ) -> None:
        """`data_dir`, `env`, `command` and `sections` map a node's name to its setting. No node is started.

        `sections` are merged into those of the configuration. `founders` are the nodes that the others name
        as peers, by default all; the rest can join later.
        """
        self.names = tuple(names)
        self.founders = tuple(founders or names)
        self._directory = directory
        self._network = network
        self._data_dir = data_dir or (lambda name: self.home(name) / "data")
        self._env = env
        self._command = command
        self._election_ms = election_ms
        self._persistence = persistence or {}
        self._sections = sections
        self._may_fork = may_fork
        self.processes: dict[str, Process] = {}
        """The latest process of each node that has been started, running or not."""
        self._paused: set[str] = set()
        self.roles = Roles({name: self.home(name) / "log" for name in names})
        for name in names:
            self.home(name).mkdir(parents=True, exist_ok=True)

    @property
    def addresses(self) -> str:
        return ",".join(self._network.address_of(name).client_address for name in self.names)

    def address(self, name: str) -> str:
        return self._network.address_of(name).client_address

    def raft_address(self, name: str) -> str:
        return self._network.address_of(name).raft_address

    def api_address(self, name: str, api: str) -> str:
        """The host:port of the node's `rest` or `grpc` API, once it is ready."""
        self.ready(name)
        # A node that installs a snapshot starts again, on other free ports.
        *_, ready = (event for event in self.processes[name].events() if event.get("event") == "ready")
        assert isinstance(ready["addresses"], dict)
        return str(ready["addresses"][api])

    def home(self, name: str) -> Path:
        """The directory of the node's configuration and log."""
        return self._directory / name

    def data_dir(self, name: str) -> Path:
        return self._data_dir(name)

    def form(self) -> None:
        """Start the founders of a new cluster, and wait until all have caught up at the newest version.

        The leader raises the version only after every member has answered it, and a node logs the new version
        when it has applied that entry.
        """
        for name in self.founders:
            self.start(name)
        for name in self.founders:
            self.ready(name)
            wait_until(
                partial(self.has_newest_version, name), READY_SECONDS_MAX, what=self.processes[name].log_tail
            )
        self.wait_for_leader()

    def has_newest_version(self, name: str) -> bool:
        lines = self.processes[name].events("cluster_version_raised")
        return any(
            each.get("version") == each.get("allowed")
            for each in lines
            if each.get("event") == "cluster_version_raised"
        )

    def start(self, name: str, command: Sequence[str] = ()) -> Process:
        """Start the node without waiting for it. `command` replaces its program for this run."""
        config = self.write_config(name)
        self.roles.forget(name)
        command = [*self._network.address_of(name).command, *(command or self._command(name))]
        self.processes[name] = Process(
            [*command, "--config", str(config)],
            log_path=self.home(name) / "log",
            env=self._env(name),
            may_fork=self._may_fork,
        )
        return self.processes[name]

    def write_config(self, name: str) -> Path:
        """Write the node's configuration file from `sections` as they are now, for a start or a reload."""
        config = self.home(name) / "tq.yaml"
        config.write_text(self._config(name))
        return config

    def restart(self, name: str, command: Sequence[str] = ()) -> None:
        """Start a node that has exited, and wait until it is ready."""
        self.start(name, command)
        self.ready(name)

    def ready(self, name: str) -> None:
        """Wait until the node is ready. Raises ProcessFailed with the end of its log."""
        self.processes[name].wait_for_event("ready")

    def kill(self, *names: str) -> None:
        """Send SIGKILL to all the nodes before waiting for any, so that they die together."""
        for name in names:
            self.processes[name].send(signal.SIGKILL)
        for name in names:
            self.processes[name].kill()
            self._paused.discard(name)

    def pause(self, *names: str) -> None:
        for name in names:
            self.processes[name].send(signal.SIGSTOP)
            self._paused.add(name)

    def resume(self, *names: str) -> None:
        for name in names:
            self.processes[name].send(signal.SIGCONT)
            self._paused.discard(name)

    def stop(self, name: str) -> int:
        """Send SIGTERM and return the exit code."""
        return self.processes[name].stop(EXIT_SECONDS_MAX)

    def wait(self, name: str) -> int:
        """Wait for the node to exit and return its exit code."""
        return self.processes[name].wait(EXIT_SECONDS_MAX)

    def is_running(self, name: str) -> bool:
        return name in self.processes and self.processes[name].is_running

    @property
    def working(self) -> list[str]:
        """The nodes that are running and not paused."""
        return [name for name in self.names if self.is_running(name) and name not in self._paused]

    def leader(self) -> str:
        """The working node that logged leadership in the highest term, or ""."""
        self.roles.read()
        found = [
            (role.term, name)
            for name, role in self.roles.latest.items()
            if role.name == "leader" and name in self.working
        ]
        return max(found)[1] if found else ""

    def wait_for_leader(self, seconds: float = READY_SECONDS_MAX) -> str:
        return wait_until(
            self.leader, seconds, what=lambda: f"no leader among {self.working}", every=LOG_POLL_SECONDS
        )

    def followers(self) -> list[str]:
        """The working nodes besides the leader, once there is one."""
        leader = self.wait_for_leader()
        return [name for name in self.working if name != leader]

    def ask(self, name: str, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """Call the node's REST API, and return the HTTP status and the document."""
        data = None if body is None else json.dumps(body).encode()
        url = f"http://{self.api_address(name, 'rest')}/api/v1{path}"
        request = Request(url, data, {"Content-Type": "application/json"}, method=method)
        try:
            response = urlopen(request, timeout=READY_SECONDS_MAX)
        except HTTPError as error:
            response = error
        with response:
            return response.status, json.loads(response.read() or "null")

    def members(self, name: str) -> dict[str, dict[str, Any]]:
        """What the node reports of every member, by node id."""
        return {member["node_id"]: member for member in self.ask(name, "GET", "/cluster")[1]["members"]}

    def wait_for_role(self, observer: str, node_id: str, *roles: str) -> dict[str, Any]:
        """Wait until `observer` reports the member in one of these roles, and return its report."""

        def report() -> dict[str, Any] | None:
            member = self.members(observer).get(node_id)
            return member if member and member["role"] in roles else None

        return wait_until(
            report,
            READY_SECONDS_MAX,
            what=lambda: f"{node_id} as {roles}: {self.members(observer)}",
            every=0.1,
        )

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()

    def _config(self, name: str) -> str:
        """Nodes advertise their planned addresses, so that all traffic crosses the test network."""
        own = self._network.address_of(name)
        config: dict[str, dict[str, object]] = {
            "broker": {"host": own.host, "port": own.tcp_port, "queue_depth_threshold": DEPTH_MAX},
            "persistence": {"data_dir": str(self._data_dir(name)), **self._persistence},
            "raft": {
                "enabled": True,
                "node_id": name,
                "bind": f"{own.host}:{own.raft_port}",
                "advertise": own.raft_address,
                "peers": {node: self.raft_address(node) for node in self.founders if node != name},
                "secret": SECRET,
                "election_timeout_ms": self._election_ms,
            },
            "api": {"rest_port": own.rest_port, "grpc_port": own.grpc_port},
        }
        for section, settings in self._sections(name).items():
            config.setdefault(section, {}).update(settings)
        return json.dumps(config)  # JSON is valid YAML


class Roles:
    """Role changes read incrementally from the nodes' logs, across restarts."""

    def __init__(self, logs: dict[str, Path]) -> None:
        self._logs = logs
        self._read_to = dict.fromkeys(logs, 0)
        self.latest: dict[str, Role] = {}
        self.leaders: dict[int, set[str]] = {}
        """term -> the nodes that led in it"""
        self.warnings: list[str] = []

    def read(self) -> None:
        for name, path in self._logs.items():
            if not path.exists():
                continue
            with path.open("rb") as log:
                log.seek(self._read_to[name])
                for line in log:
                    if not line.endswith(b"\n"):
                        break
                    self._read_to[name] += len(line)
                    if b'"raft_role"' in line:
                        self._note(name, json.loads(line))

    def forget(self, name: str) -> None:
        """Drop the role of a node's earlier run, so that a restarted leader is not taken for the leader."""
        self.read()
        self.latest.pop(name, None)

    def _note(self, name: str, event: dict[str, object]) -> None:
        term, role = int(str(event["term"])), str(event["role"])
        self.latest[name] = Role(term, role)
        if role == "leader":
            self.leaders.setdefault(term, set()).add(name)

    @property
    def split_terms(self) -> dict[int, set[str]]:
        """Terms with more than one leader, each a safety violation."""
        self.read()
        return {term: names for term, names in self.leaders.items() if len(names) > 1}
