"""Private Redis, RabbitMQ, PostgreSQL and MariaDB servers for tests. `make servers` installs them.

Each has its own directory and ports, so any number can run at once, also as root. A killed server restarts on
the same port and data.
"""

import os
import secrets
import shutil
import signal
import socket
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Self

from lab.ports import ReservedPort
from lab.processes import Process, ProcessFailed, has_ended, wait_until

READY_SECONDS_MAX = 240.0
"""RabbitMQ's start takes 8 s of CPU, and may get only a small share of a core."""
STOP_SECONDS_MAX = 20.0


class Server(ABC):
    """One server. Leaving the `with` block stops it and removes its directory."""

    name = "server"

    def __init__(self) -> None:
        """Start it and wait until it answers. Raises ProcessFailed with the end of its log."""
        self.directory = Path(tempfile.mkdtemp(prefix=f"tq-{self.name}-"))
        self._reserved = ReservedPort()
        self.port = self._reserved.number
        try:
            self._process = self._started()
        except BaseException:
            self._remove()
            raise

    @property
    @abstractmethod
    def url(self) -> str:
        """The URL for clients."""

    @property
    def pid(self) -> int:
        return self._process.pid

    @abstractmethod
    def _command(self) -> Sequence[str]:
        """The command that runs the server in the foreground."""

    @abstractmethod
    def _is_ready(self) -> bool:
        """Whether the server accepts clients."""

    def _env(self) -> Mapping[str, str]:
        """Additional environment variables."""
        return {}

    def kill(self) -> None:
        """Send SIGKILL."""
        self._process.kill()

    def pause(self) -> None:
        """Send SIGSTOP: connections stay open but get no replies."""
        self._process.send(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send(signal.SIGCONT)

    def start(self) -> None:
        """Start it again after `kill`, on its port and its data, and wait until it answers."""
        self._process = self._started()

    def stop(self) -> None:
        """Stop the server and delete its data."""
        self.resume()
        self._process.stop(STOP_SECONDS_MAX)
        self._remove()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def _started(self) -> Process:
        process = Process(self._command(), log_path=self.directory / "log", env=self._env())

        def answers() -> bool:
            if not process.is_running:
                raise ProcessFailed(f"{self.name} ended with {process.wait()}\n{process.log_tail()}")
            return self._is_ready()

        try:
            wait_until(answers, READY_SECONDS_MAX, what=process.log_tail, every=0.05)
        except BaseException:
            process.kill()
            raise
        return process

    def _remove(self) -> None:
        self._reserved.close()
        shutil.rmtree(self.directory, ignore_errors=True)


class RedisServer(Server):
    """Redis with an append-only file. `fsync` is its `appendfsync` setting."""

    name = "redis"

    def __init__(self, fsync: str = "always") -> None:
        self._fsync = fsync
        super().__init__()

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}/0"

    def _command(self) -> Sequence[str]:
        return (
            binary("redis-server"),
            *("--port", str(self.port), "--bind", "127.0.0.1", "--dir", str(self.directory)),
            *("--appendonly", "yes", "--appendfsync", self._fsync, "--save", "", "--daemonize", "no"),
        )

    def _is_ready(self) -> bool:
        return probe(self.port, b"PING\r\n").startswith(b"+PONG")


class RabbitServer(Server):
    """RabbitMQ without plugins, with a private epmd."""

    name = "rabbitmq"

    def __init__(self, seed: RabbitServer | None = None) -> None:
        """seed: join this node's cluster and share its epmd. Stop the seed last."""
        self._seed = seed
        self._cookie: str = seed._cookie if seed else secrets.token_hex()
        self._resources = ExitStack()
        try:
            self._dist_port = self._resources.enter_context(ReservedPort())
            self._epmd_port: int = seed._epmd_port if seed else self._start_epmd()
            super().__init__()
        except BaseException:
            self._resources.close()
            raise

    @property
    def url(self) -> str:
        return f"amqp://guest:guest@127.0.0.1:{self.port}/"

    @property
    def node(self) -> str:
        return f"tq{self.port}@localhost"

    def stop(self) -> None:
        self.kill()  # a clean shutdown takes seconds, for data that is about to be deleted
        super().stop()
        self._resources.close()

    def has_seen(self, other: RabbitServer) -> bool:
        """Whether this node has logged that `other` is a running member of its cluster."""
        logs = self.directory.glob("*.log")
        return any(f"rabbit on node {other.node} up" in log.read_text(errors="replace") for log in logs)

    def _start_epmd(self) -> int:
        port = self._resources.enter_context(ReservedPort()).number
        with tempfile.NamedTemporaryFile(prefix="tq-epmd-") as log:
            epmd = Process(
                (binary("epmd"), "-port", str(port), "-address", "127.0.0.1"), log_path=Path(log.name)
            )
        self._resources.callback(epmd.kill)
        return port

    def _command(self) -> Sequence[str]:
        return (binary("rabbitmq-server"),)

    def _env(self) -> Mapping[str, str]:
        return prepare_rabbit_home(self.directory, self._cookie, self._config()) | {
            "ERL_EPMD_PORT": str(self._epmd_port),
            "RABBITMQ_DIST_PORT": str(self._dist_port.number),
            "RABBITMQ_NODENAME": self.node,
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(self.port),
        }

    def _config(self) -> str:
        config = "distribution.listener.interface = 127.0.0.1\n"
        if self._seed:
            config += "cluster_formation.peer_discovery_backend = classic_config\n"
            for number, node in enumerate((self._seed.node, self.node), start=1):
                config += f"cluster_formation.classic_config.nodes.{number} = {node}\n"
        return config

    def _is_ready(self) -> bool:
        # RabbitMQ replies to an invalid protocol header with a valid one.
        return probe(self.port, b"AMQP\x00\x00\x00\x00").startswith(b"AMQP")


def prepare_rabbit_home(directory: Path, cookie: str, config: str) -> dict[str, str]:
    """Write a node's files, and return the environment that keeps it away from the system's instance."""
    (directory / "plugins").write_text("[].\n")
    (directory / "rabbitmq.conf").write_text(config)
    cookie_path = directory / ".erlang.cookie"
    cookie_path.touch(0o600)
    cookie_path.write_text(cookie)
    return {
        "HOME": str(directory),  # where the Erlang cookie is read
        # Busy-waiting Erlang schedulers would starve the code under test.
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+sbwt none +sbwtdcpu none +sbwtdio none",
        "RABBITMQ_CONFIG_FILE": f"{directory}/rabbitmq.conf",
        "RABBITMQ_CONF_ENV_FILE": f"{directory}/none",
        "RABBITMQ_ENABLED_PLUGINS_FILE": f"{directory}/plugins",
        "RABBITMQ_LOG_BASE": str(directory),
        "RABBITMQ_MNESIA_BASE": f"{directory}/mnesia",
        "RABBITMQ_PID_FILE": f"{directory}/pid",
    }


@contextmanager
def rabbit_cluster(size: int) -> Iterator[list[RabbitServer]]:
    """Run a RabbitMQ cluster for the block. Raises ProcessFailed if a node does not join."""
    with ExitStack() as stack:
        seed = stack.enter_context(RabbitServer())
        others = [stack.enter_context(RabbitServer(seed)) for _ in range(size - 1)]
        wait_until(
            lambda: all(map(seed.has_seen, others)),
            READY_SECONDS_MAX,
            what=lambda: "the RabbitMQ nodes did not form a cluster",
            every=0.1,
        )
        yield [seed, *others]


class PostgresServer(Server):
    """PostgreSQL with a superuser and a database named `tq`, without passwords.

    Turning `fsync` off speeds up creating databases. Commits still survive a kill of the server.
    """

    name = "postgres"

    def __init__(self, *, fsync: bool = True) -> None:
        self._fsync = fsync
        super().__init__()

    @property
    def url(self) -> str:
        return f"postgresql://tq@127.0.0.1:{self.port}/tq"

    def kill(self) -> None:
        """Send SIGKILL and wait for the backends to exit.

        They run in their own sessions, and while one remains a restart fails with "pre-existing shared memory
        block is still in use".
        """
        self.pause()  # so that it forks no more backends
        pid = self._process.pid
        backends = (
            Path(f"/proc/{pid}/task/{pid}/children").read_text().split() if self._process.is_running else []
        )
        super().kill()
        wait_until(
            lambda: all(has_ended(int(each)) for each in backends),
            STOP_SECONDS_MAX,
            what=self._process.log_tail,
            every=0.01,
        )

    def stop(self) -> None:
        # Immediate shutdown: skip waiting for clients and the final checkpoint.
        self._process.send(signal.SIGQUIT)
        super().stop()

    def _command(self) -> Sequence[str]:
        data = self.directory / "data"
        if not data.exists():
            self._make(data)
        return (
            *unprivileged(),
            binary("postgres"),
            *("-D", str(data), "-p", str(self.port), "-h", "127.0.0.1", "-k", str(self.directory)),
            *("-c", f"fsync={'on' if self._fsync else 'off'}"),
        )

    def _make(self, data: Path) -> None:
        """Run initdb and create the database in single-user mode."""
        if os.geteuid() == 0:
            shutil.chown(self.directory, POSTGRES_USER, POSTGRES_USER)
        log = self.directory / "initdb.log"
        log.touch()
        make = (
            *unprivileged(),
            binary("initdb"),
            *("-D", str(data), "-U", "tq", "-A", "trust", "-E", "UTF8", "--no-sync", "--no-instructions"),
        )
        single = (*unprivileged(), binary("postgres"), "--single", "-D", str(data), "postgres")
        (self.directory / "create.sql").write_text("CREATE DATABASE tq\n")
        for command in (make, ("sh", "-c", 'exec "$@" < "$0"', str(self.directory / "create.sql"), *single)):
            with Process(command, log_path=log) as process:
                if process.wait(READY_SECONDS_MAX):
                    raise ProcessFailed(f"postgres was not set up\n{process.log_tail()}")

    def _is_ready(self) -> bool:
        # The server answers an SSLRequest even during recovery, so probe with a start-up packet.
        packet = b"\x00\x03\x00\x00user\x00tq\x00database\x00tq\x00\x00"
        return probe(self.port, (len(packet) + 4).to_bytes(4, "big") + packet).startswith(b"R")


class MariaDbServer(Server):
    """MariaDB with a database named `tq`. It accepts any user without a password."""

    name = "mariadb"

    @property
    def url(self) -> str:
        return f"mysql://tq@127.0.0.1:{self.port}/tq"

    def stop(self) -> None:
        self.kill()  # a clean shutdown flushes data that is about to be deleted
        super().stop()

    def _command(self) -> Sequence[str]:
        # Without grant tables it needs no system database, and a directory is an empty database.
        (self.directory / "data" / "tq").mkdir(parents=True, exist_ok=True)
        return (
            binary("mariadbd"),
            *("--no-defaults", "--skip-grant-tables", *(("--user=root",) if os.geteuid() == 0 else ())),
            *(f"--datadir={self.directory}/data", f"--socket={self.directory}/socket"),
            *(f"--port={self.port}", "--bind-address=127.0.0.1", "--character-set-server=utf8mb4"),
            *("--innodb-log-file-size=8M", "--innodb-flush-log-at-trx-commit=2", "--skip-name-resolve"),
        )

    def _is_ready(self) -> bool:
        return b"MariaDB" in probe(self.port, b"")  # the greeting has the server's version


POSTGRES_USER = "postgres"
"""Made by Debian's package; PostgreSQL refuses to run as root."""


def unprivileged() -> tuple[str, ...]:
    """The prefix for a command that must not run as root."""
    if os.geteuid() != 0:
        return ()
    return ("setpriv", f"--reuid={POSTGRES_USER}", f"--regid={POSTGRES_USER}", "--clear-groups", "--")


def binary(name: str) -> str:
    """Find a server binary. Debian keeps some off PATH, behind wrappers for the system instance."""
    for pattern in ("usr/lib/postgresql/*/bin", "usr/lib/rabbitmq/bin", "usr/sbin"):
        found = sorted(Path("/").glob(f"{pattern}/{name}"))
        if found:
            return str(found[-1])
    path = shutil.which(name)
    if path is None:
        raise ProcessFailed(f"{name} is not installed; `make servers` installs it")
    return path


def probe(port: int, request: bytes) -> bytes:
    """Send a request and return the first bytes of the reply, or b"" if there is none."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=1) as connection:
            connection.sendall(request)
            return connection.recv(64)
    except OSError:
        return b""
