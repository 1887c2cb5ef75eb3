"""Three RabbitMQ nodes with a quorum queue. Each node's epmd runs in that node's network namespace."""

import secrets
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import amqp

from benchmarks.peers.failures import amqp_connections, fleet
from benchmarks.peers.failures.cluster import Cluster
from benchmarks.peers.failures.systems import QUEUE, RABBITMQ_CONFIG
from lab import network_namespaces, shell
from lab.network_namespaces import Namespaces
from lab.processes import READY_SECONDS_MAX, Process, ProcessFailed, wait_until
from lab.servers import binary, prepare_rabbit_home


class RabbitCluster(Cluster):
    nodes = ("rabbit1", "rabbit2", "rabbit3")
    port = 5672

    def __init__(self, directory: Path, network: Namespaces) -> None:
        super().__init__(directory, network)
        self._cookie = secrets.token_hex()
        self._processes: dict[str, Process] = {}
        self._envs = {node: self._prepare(node) for node in self.nodes}

    def form(self) -> None:
        self._name_hosts()
        for node in self.nodes:
            self._start(node)
        self._declare(QUEUE)

    def leader(self, queue: str = QUEUE) -> str:
        """Ask the replicas for their Raft roles, because the queue's record can name an earlier leader."""

        def only_leader() -> str:
            role = f"ets:lookup_element(ra_state, '%2F_{queue}', 2)"
            leaders = [node for node in self.nodes if self._evaluate(node, role) == "leader"]
            return leaders[0] if len(leaders) == 1 else ""

        return _wait(only_leader, f"the queue {queue} has no leader")

    def kill(self, node: str) -> None:
        self._processes[node].kill()

    def stop(self, node: str) -> None:
        with self._run(node, "rabbitmq-upgrade", "drain") as drain:
            if drain.wait():
                raise ProcessFailed(f"{node} was not drained\n{drain.log_tail()}")
        if code := self._processes[node].stop():
            raise ProcessFailed(f"{node} ended with {code}\n{self._processes[node].log_tail()}")

    def rejoin(self, node: str) -> None:
        self._start(node)
        self._wait_for_replicas(QUEUE)
        # This is what `rabbitmq-upgrade await_online_quorum_plus_one` waits for.
        self._wait_for(self.nodes, "rabbit_quorum_queue:list_with_minimum_quorum() == []")

    def wait_until_missed(self, node: str) -> None:
        self._wait_for(self.others(node), f"not lists:member(rabbit@{node}, nodes())")

    def measure_fleet(self) -> dict[str, float]:
        """Try both placements of the clients, and count the better one."""
        rates = {
            "on_leader_per_s": self._measure_placement(is_spread=False),
            "spread_per_s": self._measure_placement(is_spread=True),
        }
        return {"tasks_per_s": max(rates.values()), **rates}

    def close(self) -> None:
        for node, process in self._processes.items():
            process.kill()
            shutil.rmtree(self._envs[node]["RABBITMQ_MNESIA_BASE"], ignore_errors=True)

    def _join(self, addresses: Sequence[str]) -> str:
        return ";".join(f"amqp://guest:guest@{address}//" for address in addresses)

    def _measure_placement(self, *, is_spread: bool) -> float:
        queue = f"fleet{secrets.token_hex(2)}"
        self._declare(queue)
        nodes = self.nodes if is_spread else [self.leader(queue)]
        rate = fleet.measure(
            [self.address(node) for node in nodes],
            lambda pacer, _: amqp_connections.Sender(pacer, queue),
            lambda pacer, number: amqp_connections.Worker(pacer, queue, number),
        )
        self._wait_for(self.nodes, "rabbit_channel:list_local() == []")
        with self._channel() as channel:
            channel.queue_delete(queue)
        return rate

    def _prepare(self, node: str) -> dict[str, str]:
        config = dict(RABBITMQ_CONFIG)
        if node != self.nodes[0]:
            config["cluster_formation.peer_discovery_backend"] = "classic_config"
            for number, member in enumerate((self.nodes[0], node), start=1):
                config[f"cluster_formation.classic_config.nodes.{number}"] = f"rabbit@{member}"
        home = self.directory / node
        home.mkdir()
        text = "".join(f"{name} = {value}\n" for name, value in config.items())
        return prepare_rabbit_home(home, self._cookie, text) | {"RABBITMQ_NODENAME": f"rabbit@{node}"}

    def _name_hosts(self) -> None:
        assert network_namespaces.is_inside(), "this would replace the machine's host names"
        lines = [f"127.0.0.1 localhost {socket.gethostname()}\n"]
        lines += [f"{self.address(node)[0]} {node}\n" for node in self.nodes]
        (self.directory / "hosts").write_text("".join(lines))
        shell.run("mount", "--bind", str(self.directory / "hosts"), "/etc/hosts")

    def _run(self, node: str, name: str, *arguments: str) -> Process:
        command = (*self.network.address_of(node).command, binary(name), *arguments)
        home = self.directory / node
        return Process(command, log_path=home / f"{name}.out", env=self._envs[node], directory=home)

    def _start(self, node: str) -> None:
        server = self._run(node, "rabbitmq-server")
        self._processes[node] = server
        _wait(lambda: not server.is_running or self.dial(node) == "open", f"{node} does not listen")
        if not server.is_running:
            raise ProcessFailed(f"{node} did not start\n{server.log_tail()}")
        self._wait_for([node], "rabbit:is_running()")

    @contextmanager
    def _channel(self) -> Iterator[Any]:
        host, port = self.address(self.nodes[0])
        with amqp.Connection(f"{host}:{port}", read_timeout=READY_SECONDS_MAX) as connection:
            yield connection.channel()

    def _declare(self, queue: str) -> None:
        with self._channel() as channel:
            channel.queue_declare(
                queue, durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"}
            )
        self._wait_for_replicas(queue)

    def _wait_for_replicas(self, queue: str) -> None:
        """Wait until every node has applied what the queue's leader has applied by now."""
        query = f"ra:local_query({{'%2F_{queue}', node()}}, fun(_) -> ok end)"
        applied = f"{{ok, {{{{Index, _}}, _}}, _}} = {query}, Index"
        index = _wait(lambda: self._evaluate(self.leader(queue), applied), "the leader does not answer")
        self._wait_for(self.nodes, f"{applied} >= {index}")

    def _wait_for(self, nodes: Sequence[str], condition: str) -> None:
        _wait(
            lambda: all(self._evaluate(node, condition) == "true" for node in nodes),
            f"{condition} does not hold on {', '.join(nodes)}",
        )

    def _evaluate(self, node: str, expression: str) -> str:
        """Return the value of an Erlang expression on a node, or "" if it fails or the node is down.

        `rabbitmqctl eval` would take a second of CPU time from the cluster for each call.
        """
        if not self._processes[node].is_running:
            return ""
        command = (binary("erl_call"), "-sname", f"rabbit@{node}", "-c", self._cookie, "-r", "-e")
        reply = subprocess.run(
            command,
            input=f"{expression}.\n",
            capture_output=True,
            text=True,
            timeout=shell.SECONDS_MAX,
            check=False,
        ).stdout.strip()
        return reply.removeprefix("{ok, ").removesuffix("}") if reply.startswith("{ok, ") else ""


def _wait[T](condition: Callable[[], T], failure: str) -> T:
    return wait_until(condition, READY_SECONDS_MAX, what=lambda: failure, every=0.2)
