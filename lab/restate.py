"""A private Restate server for benchmarks. `make restate` installs it."""

import json
from collections.abc import Sequence
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

from lab.ports import LOOPBACK, ReservedPort
from lab.processes import ProcessFailed
from lab.servers import Server, probe

PACKAGES = Path(__file__).parent / "restate_server" / "node_modules" / "@restatedev"
REQUEST_SECONDS_MAX = 60.0


def find_program() -> str:
    """Return this platform's binary. npm's command would run it behind a Node process."""
    path = next(PACKAGES.glob("restate-server-*/bin/restate-server"), None)
    if path is None:
        raise ProcessFailed("Restate is not installed; `make restate` installs it")
    return str(path)


class RestateServer(Server):
    """One Restate node on loopback, without telemetry. `url` is its ingress."""

    name = "restate"

    def __init__(self, *, partitions: int) -> None:
        self._partitions = partitions
        with ExitStack() as stack:
            self._admin = stack.enter_context(ReservedPort())
            self._node = stack.enter_context(ReservedPort())
            super().__init__()
            self._resources = stack.pop_all()

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.port}"

    def register(self, service_url: str) -> None:
        """Add the handlers of a running HTTP/2 service. Raises ProcessFailed if Restate refuses them."""
        body = json.dumps({"uri": service_url})
        with closing(HTTPConnection(self._admin.address, timeout=REQUEST_SECONDS_MAX)) as connection:
            connection.request("POST", "/deployments", body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            if response.status != 201:
                raise ProcessFailed(f"Restate did not register {service_url}: {response.read().decode()}")

    def stop(self) -> None:
        self.kill()  # a clean shutdown flushes data that is about to be deleted
        super().stop()
        self._resources.close()

    def _command(self) -> Sequence[str]:
        settings = {
            "base-dir": str(self.directory / "data"),
            "disable-telemetry": True,
            "log-filter": "warn",
            "default-num-partitions": self._partitions,
            "listen-mode": "tcp",
            "bind-ip": LOOPBACK,
            "advertised-host": LOOPBACK,
            "bind-address": self._node.address,
            "advertised-address": f"http://{self._node.address}",
            "admin.bind-address": self._admin.address,
            "admin.advertised-address": f"http://{self._admin.address}",
            "admin.disable-web-ui": True,
            "ingress.bind-address": f"{LOOPBACK}:{self.port}",
            "ingress.advertised-address": self.url,
        }
        config = self.directory / "restate.toml"
        config.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))
        return (find_program(), "--no-logo", "--config-file", str(config))

    def _is_ready(self) -> bool:
        checks = {self._admin.number: b"/health", self.port: b"/restate/health"}
        return all(
            b" 200 " in probe(port, b"GET %b HTTP/1.0\r\n\r\n" % path) for port, path in checks.items()
        )
