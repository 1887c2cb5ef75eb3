"""A cluster from `tq-admin init`, with TLS, API keys, two name servers and a network namespace per host."""

import os
import signal
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

from lab import network_namespaces
from lab.cluster import Brokers
from lab.network_namespaces import TCP_PORT, Namespaces
from lab.processes import READY_SECONDS_MAX, Process, wait_until
from lab.shell import run, try_to
from tq import Client
from tq.admin.deployment.certificates import HOST_LIFETIME, Authority
from tq.admin.deployment.files import Writer
from tq.client.tls import client_context
from tq.errors import TqError
from tq.messages import TransferLeadership
from tq.model.limits import ADMIN_HELLO_NAME

SHARED_NAME = "all.tq.test"
"""Resolves to every node."""
BALANCED_NAME = "service.tq.test"
"""Resolves to one address, which leads to a random node."""
BALANCED_ADDRESS = "10.77.0.80"
ONE_ADDRESS = {"one-name": SHARED_NAME, "balanced": BALANCED_NAME}
FORMS = ("listed", *ONE_ADDRESS)
"""The forms of a program's address. `listed` names every node."""
LAG_MAX = 50
NAME_SERVERS = ("10.77.0.53", "10.77.0.54")


class Site:
    """The running cluster. Create it after `network_namespaces.enter`; `stack` stops it."""

    def __init__(self, directory: Path, stack: ExitStack, nodes: int, tree: Path) -> None:
        """tree: the directory with the `tq` package that writes the deployment and runs its brokers."""
        assert network_namespaces.is_inside(), "this would replace the machine's name servers"
        self.directory = directory
        self._stack = stack
        self._files = directory / "deployment"
        self.hosts = [f"n{number}.tq.test" for number in range(1, nodes + 1)]
        self.network = Namespaces(self.hosts)
        self.network.balance(BALANCED_ADDRESS)
        self.name_servers = self._start_name_servers()
        self.trees = dict.fromkeys(self.hosts, tree)
        """The tree that each node runs when it next starts."""
        proxies = ",".join(ONE_ADDRESS.values())
        init = ("init", "--nodes", ",".join(self.hosts), "--proxies", proxies, str(self._files))
        run(*python_of(tree), "-m", "tq.admin.main", *init)
        self.brokers = _DeployedBrokers(
            self._files / "hosts",
            self.network,
            self.hosts,
            env=self._broker_env,
            command=lambda host: [*python_of(self.trees[host]), "-m", "tq.broker", "--log-format", "json"],
        )
        stack.callback(self.brokers.close)
        self.brokers.form()

    def env(self, role: str, form: str = "listed") -> dict[str, str]:
        """Return the environment that the deployment gives to an `app`, a `worker` or an `operator`."""
        env = _read_env(self._files / f"{role}.env") | {"TQ_TLS_CA": str(self._files / "ca.pem")}
        return env if form == "listed" else env | {"TQ_BROKER_ADDR": f"{ONE_ADDRESS[form]}:{TCP_PORT}"}

    def operator(self) -> Client:
        """Return a client that connects as `tq-admin` does, so also when senders fill the port."""
        env = self.env("operator")
        tls = client_context(env["TQ_TLS_CA"])
        return Client(env["TQ_BROKER_ADDR"], api_key=env["TQ_API_KEY"], tls=tls, name=ADMIN_HELLO_NAME)

    def start(self, name: str, *command: str, env: Mapping[str, str] | None = None) -> Process:
        """Start a program on the clients' host."""
        process = Process(command, log_path=self.directory / f"{name}.log", env=env)
        self._stack.callback(process.kill)
        return process

    def make_leader(self, host: str) -> None:
        """Wait until every node is back, and let this one lead."""

        def leads() -> bool:
            try:
                with self.operator() as operator:
                    operator.call(TransferLeadership(host))
                    members = operator.cluster().members
            except TqError:  # the node has not caught up yet
                return False
            roles = {each.node_id: each.role if each.lag < LAG_MAX else "behind" for each in members}
            return roles.pop(host) == "leader" and set(roles.values()) == {"follower"}

        wait_until(leads, READY_SECONDS_MAX, what=lambda: f"{host} does not lead a whole cluster", every=0.2)

    def renew_certificate(self, host: str, lifetime: timedelta = HOST_LIFETIME) -> None:
        """Let a running node load a certificate that expires after `lifetime`."""
        issued = datetime.now(UTC) + lifetime - HOST_LIFETIME
        Authority(Writer(self._files), issued).ensure_certificate(host, [*ONE_ADDRESS.values()], renew=True)
        os.kill(self.brokers.processes[host].pid, signal.SIGHUP)

    def _start_name_servers(self) -> list[Process]:
        records = [
            f"--host-record={host},{SHARED_NAME},{self.network.address_of(host).host}" for host in self.hosts
        ]
        records.append(f"--host-record={BALANCED_NAME},{BALANCED_ADDRESS}")
        dnsmasq = ("/usr/sbin/dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts")
        servers = []
        for address in NAME_SERVERS:
            run("ip", "address", "add", f"{address}/32", "dev", "lo")
            listen = ("--bind-interfaces", f"--listen-address={address}", "--local=/#/")
            servers.append(self.start(f"dns-{address}", *dnsmasq, *listen, *records))
        settings = self.directory / "resolv.conf"
        settings.write_text("".join(f"nameserver {address}\n" for address in NAME_SERVERS))
        run("mount", "--bind", str(settings), "/etc/resolv.conf")
        wait_until(
            lambda: try_to("getent", "hosts", SHARED_NAME), READY_SECONDS_MAX, what=servers[0].log_tail
        )
        return servers

    def _broker_env(self, host: str) -> dict[str, str]:
        home = self._files / "hosts" / host
        files = {"CA_PATH": "ca.pem", "CERT_PATH": "broker.pem", "KEY_PATH": "broker.key"}
        return _read_env(home / "broker.env") | {name: str(home / file) for name, file in files.items()}


class _DeployedBrokers(Brokers):
    def _config(self, name: str) -> str:
        """The deployment's own file, with its directories moved into the node's."""
        return (self.home(name) / "cluster.yaml").read_text().replace(" /var/", f" {self.home(name)}/")


def python_of(tree: Path) -> tuple[str, ...]:
    """Return the command of an interpreter that imports `tq` from this directory."""
    return ("env", f"PYTHONPATH={tree}", "PYTHONSAFEPATH=1", sys.executable)


def _read_env(path: Path) -> dict[str, str]:
    lines = (line.removeprefix("export ") for line in path.read_text().splitlines())
    return dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))
