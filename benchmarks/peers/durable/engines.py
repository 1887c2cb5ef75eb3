"""The compared engines, and how to start each one's server and worker. Imports none of their SDKs."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import ROOT
from lab import restate, temporal
from lab.ports import LOOPBACK, ReservedPort
from lab.processes import (
    READY_SECONDS_MAX,
    Process,
    broker_address,
    program,
    start_broker,
    start_worker,
    wait_until,
)
from lab.servers import PostgresServer, binary, probe

PROGRAMS = "benchmarks.peers.durable"
"""The package whose `*_peer` modules and `probe` run, unless another comparison names its own."""
RESTATE_PARTITIONS = 1
"""On two cores, this gave a higher rate than the default of 24."""


class Engine(NamedTuple):
    """One engine. `name` is also the prefix of its `*_peer` module.

    serve: runs everything but the caller, with logs in the given directory, and gives the server's address.
    package, find_server: the SDK and the server's program, whose versions are published.
    """

    name: str
    title: str
    serve: Callable[[Path], AbstractContextManager[str]]
    package: str
    find_server: Callable[[], str] | None = None


@contextmanager
def serve_tq(directory: Path, package: str = PROGRAMS) -> Iterator[str]:
    with start_broker(directory) as broker:
        address = broker_address(broker)
        app = f"{package}.tq_peer:app"
        with start_worker(directory, address, app, python_path=ROOT, env={"PEERS_ADDRESS": address}):
            yield address


@contextmanager
def serve_restate(directory: Path, package: str = PROGRAMS) -> Iterator[str]:
    with ReservedPort() as port:
        service = Process(
            _restate_service_command(port, package), log_path=directory / "service.log", directory=ROOT
        )
        try:
            with restate.RestateServer(partitions=RESTATE_PARTITIONS) as server:
                wait_until(
                    lambda: probe(port.number, b"GET /health HTTP/1.0\r\n\r\n"),
                    READY_SECONDS_MAX,
                    what=service.log_tail,
                )
                server.register(f"http://{port.address}")
                yield server.url
        finally:
            service.kill()


def _restate_service_command(port: ReservedPort, package: str) -> tuple[str, ...]:
    """Granian gave a higher rate than Hypercorn, which Restate's manual uses. Both serve HTTP/2."""
    return (
        *(program("granian"), "--interface", "asginl", "--loop", "uvloop", "--no-ws"),
        *("--host", LOOPBACK, "--port", str(port.number), f"{package}.restate_peer:app"),
    )


@contextmanager
def _serve_dbos(directory: Path) -> Iterator[str]:
    with PostgresServer() as server:
        yield server.url


@contextmanager
def _serve_temporal(directory: Path) -> Iterator[str]:
    with temporal.TemporalServer() as server:
        yield server.url


TQ = Engine("tq", "tq", serve_tq, "tq")
RESTATE = Engine("restate", "Restate", serve_restate, "restate-sdk", restate.find_program)
DBOS = Engine("dbos", "DBOS", _serve_dbos, "dbos", lambda: binary("postgres"))
TEMPORAL = Engine(
    "temporal", "Temporal's development server", _serve_temporal, "temporalio", temporal.find_program
)
ENGINES = {engine.name: engine for engine in (TQ, RESTATE, DBOS, TEMPORAL)}
