"""The files that `tq-admin init` writes for three hosts, adapted to run on this machine. Needs Linux.

Only the paths and the ports change, so the nodes have the TLS, keys and timeouts that users get.
"""

import ssl
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import yaml

from lab.ports import ReservedPort
from lab.processes import program

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
"""They are also the nodes' ids."""
PORTS = ("tcp", "raft", "rest", "grpc", "metrics")


class GeneratedCluster:
    """Writes the files, and reserves the ports until `close`. It starts no node."""

    def __init__(
        self,
        directory: Path,
        sections: Mapping[str, Mapping[str, object]] | None = None,
        admin: Sequence[str] = (),
    ) -> None:
        """sections: merged into those of each node's configuration. admin: replaces `tq-admin`."""
        command = [*(admin or [program("tq-admin")]), "init", "--nodes", ",".join(HOSTS), str(directory)]
        subprocess.run(command, check=True, capture_output=True)
        self.ca_path = directory / "ca.pem"
        self._directory = directory
        self._stack = ExitStack()
        self._ports = {
            (host, name): self._stack.enter_context(ReservedPort(host)).number
            for host in HOSTS
            for name in PORTS
        }
        for host in HOSTS:
            self._adapt_config(host, sections or {})

    def port(self, host: str, name: str) -> int:
        """name: one of PORTS."""
        return self._ports[host, name]

    def address(self, host: str, name: str = "tcp") -> str:
        return f"{host}:{self.port(host, name)}"

    @property
    def addresses(self) -> str:
        return ",".join(map(self.address, HOSTS))

    def key(self, name: str) -> str:
        """Return the API key of `app`, `worker`, `prometheus` or `operator`."""
        return (self._directory / "secrets" / f"{name}.key").read_text().strip()

    def tls_context(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.ca_path)

    def client_env(self, key_name: str) -> dict[str, str]:
        return {
            "TQ_BROKER_ADDR": self.addresses,
            "TQ_TLS_CA": str(self.ca_path),
            "TQ_API_KEY": self.key(key_name),
        }

    def home(self, host: str) -> Path:
        return self._directory / "hosts" / host

    def config_path(self, host: str) -> Path:
        return self.home(host) / "cluster.yaml"

    def data_dir(self, host: str) -> Path:
        return self.home(host) / "data"

    def broker_env(self, host: str) -> dict[str, str]:
        home = self.home(host)
        lines = (home / "broker.env").read_text().splitlines()
        return {
            **dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#")),
            "ADVERTISE": self.address(host, "raft"),
            "CA_PATH": str(home / "ca.pem"),
            "CERT_PATH": str(home / "broker.pem"),
            "KEY_PATH": str(home / "broker.key"),
        }

    def close(self) -> None:
        self._stack.close()

    def _adapt_config(self, host: str, sections: Mapping[str, Mapping[str, object]]) -> None:
        local: dict[str, dict[str, object]] = {
            "broker": {"host": host, "port": self.port(host, "tcp")},
            "persistence": {"data_dir": str(self.data_dir(host))},
            "backup": {"directory": str(self.home(host) / "backups")},
            "raft": {
                "bind": self.address(host, "raft"),
                "peers": {each: self.address(each, "raft") for each in HOSTS},
            },
            "api": {"rest_port": self.port(host, "rest"), "grpc_port": self.port(host, "grpc")},
            "monitoring": {"prometheus_port": self.port(host, "metrics"), "log_format": "json"},
        }
        config = yaml.safe_load(self.config_path(host).read_text())
        for section, settings in (*local.items(), *sections.items()):
            config.setdefault(section, {}).update(settings)
        self.config_path(host).write_text(yaml.safe_dump(config))
