"""The StackDuck server, built from its published crate, and a tq broker on the same stores."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from lab.builds import cache_directory, run
from lab.processes import Process, start_broker
from lab.servers import PostgresServer, RedisServer, Server, probe

VERSION = "0.1.3"
RUST_VERSION = "1.96"
"""StackDuck locks sqlx 0.7, which Rust 1.100 rejects."""
_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


def install_stackduck() -> Path:
    """Return the path of a release build, compiling it on first use. Needs micromamba and protoc."""
    root = cache_directory() / f"stackduck-{VERSION}"
    program = root / "bin" / "stackduck"
    if not program.exists():
        rust = cache_directory() / f"rust-{RUST_VERSION}"
        channel = ("--override-channels", "--channel", "conda-forge")
        run("micromamba", "create", "--yes", "--prefix", rust, *channel, f"rust={RUST_VERSION}")
        install = ("cargo", "install", "stackduck", "--version", VERSION, "--locked")
        directories = ("--root", root, "--target-dir", cache_directory() / "cargo")
        run("micromamba", "run", "--prefix", rust, *install, *directories)
    return program


class StackDuckServer(Server):
    """StackDuck on a loopback port. It migrates the database before it listens."""

    name = "stackduck"

    def __init__(self, redis: RedisServer, postgres: PostgresServer) -> None:
        self._program = install_stackduck()
        self._stores = {"REDIS_URL": redis.url, "DATABASE_URL": postgres.url}
        super().__init__()

    @property
    def url(self) -> str:
        return f"127.0.0.1:{self.port}"

    def _command(self) -> Sequence[str]:
        return (str(self._program),)

    def _env(self) -> Mapping[str, str]:
        return {**self._stores, "SERVER_ADDR": self.url}

    def _is_ready(self) -> bool:
        return bool(probe(self.port, _HTTP2_PREFACE))


def start_broker_on_stores(directory: Path, redis: RedisServer, postgres: PostgresServer) -> Process:
    """Start a broker with the StackDuck backend that retries as StackDuck's server does, without waiting."""
    config = directory / "tq.yaml"
    config.write_text(f"backend: {{redis_url: '{redis.url}', database_url: '{postgres.url}'}}\n")
    return start_broker(directory, "--config", str(config), "--stackduck-strict-retries", "false")
