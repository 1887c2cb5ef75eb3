"""Time one send of 1 kB, 100 kB and 8 MiB through each API, with and without TLS and an API key.

Each way gets a new broker on the real disk, and no worker. It sends random text, one value at a time over
one connection. A figure is the median, and includes the client's encoding. `node` needs `make typescript`.
"""

import argparse
import asyncio
import json
import os
import subprocess
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from secrets import token_urlsafe
from statistics import median
from typing import Any, TypeAlias
from unittest.mock import patch

import grpc

from benchmarks.bursts.turn import SDK
from benchmarks.celery_app import make_app
from benchmarks.deployment import Deployment, deployed
from benchmarks.grpc import address_of
from benchmarks.harness import ROOT
from benchmarks.pages import hardware, rounded, table
from benchmarks.peers.options import parse_arguments
from lab.processes import stop_on_signals
from tq import App, AsyncClient, Client
from tq.proto import taskqueue_pb2 as pb
from tq.proto import taskqueue_pb2_grpc as stubs

API_KEY = "ways-benchmark-key"
SIZES = {"1 kB": (1_000, 200), "100 kB": (100_000, 60), "8 MiB": (8 * 1024**2, 7)}
"""The bytes of a value, and the number of sends."""
Send: TypeAlias = Callable[[str], object]


def _options(deployment: Deployment) -> dict[str, Any]:
    return {"api_key": API_KEY, "tls": deployment.tls_context()} if deployment.certificate else {}


@contextmanager
def _blocking(deployment: Deployment) -> Iterator[Send]:
    with Client(deployment.addresses, **_options(deployment)) as client:
        yield lambda text: client.submit_task("large", text.encode())


@contextmanager
def _async(deployment: Deployment) -> Iterator[Send]:
    with asyncio.Runner() as runner:
        client = AsyncClient(deployment.addresses, **_options(deployment))
        yield lambda text: runner.run(client.submit_task("large", text.encode()))
        runner.run(client.close())


@contextmanager
def _app(deployment: Deployment) -> Iterator[Send]:
    with closing(App(deployment.addresses)) as app:
        yield app.task(name="large")(lambda text: None).send


@contextmanager
def _celery(deployment: Deployment) -> Iterator[Send]:
    with make_app(f"tq://{deployment.addresses}") as app:
        yield partial(lambda task, text: task.apply_async((text,), ignore_result=True), app.tasks["echo"])


@contextmanager
def _rest(deployment: Deployment) -> Iterator[Send]:
    host, port = deployment.rest_address()
    context = deployment.tls_context()
    headers = {"Content-Type": "application/json"} | (
        {"Authorization": f"Bearer {API_KEY}"} if context else {}
    )

    def send(text: str) -> None:
        body = b'{"task_type":"large","payload":"%b"}' % b64encode(text.encode())
        connection.request("POST", "/api/v1/tasks", body, headers)
        response = connection.getresponse()
        reply = response.read()
        assert response.status == 201, reply

    connection = HTTPSConnection(host, port, context=context) if context else HTTPConnection(host, port)
    with closing(connection):
        yield send


@contextmanager
def _grpc(deployment: Deployment) -> Iterator[Send]:
    address, certificate = address_of(deployment.leader), deployment.certificate
    metadata = [("authorization", f"Bearer {API_KEY}")] if certificate else []
    with (
        grpc.secure_channel(address, grpc.ssl_channel_credentials(certificate.read_bytes()))
        if certificate
        else grpc.insecure_channel(address)
    ) as channel:
        queue: Any = stubs.TaskQueueStub(channel)  # type: ignore[no-untyped-call]
        yield lambda text: queue.SubmitTask(
            pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="large", payload=text.encode())),
            metadata=metadata,
        )


def _time_python(
    connect: Callable[[Deployment], AbstractContextManager[Send]], deployment: Deployment
) -> list[float]:
    def time_ms(size: int) -> float:
        text = token_urlsafe(size)[:size]
        began = time.perf_counter()
        send(text)
        return 1000 * (time.perf_counter() - began)

    with connect(deployment) as send:
        return [median(time_ms(size) for _ in range(count)) for size, count in SIZES.values()]


def _time_node(deployment: Deployment) -> list[float]:
    script = ROOT / "benchmarks/large/ways.mjs"
    command = ["node", str(script), str(ROOT / SDK), deployment.addresses, json.dumps(list(SIZES.values()))]
    return list(map(median, json.loads(subprocess.check_output(command, timeout=120))))


WAYS: dict[str, Callable[[Deployment], list[float]]] = {
    "blocking": partial(_time_python, _blocking),
    "async": partial(_time_python, _async),
    "app": partial(_time_python, _app),
    "celery": partial(_time_python, _celery),
    "node": _time_node,
    "rest": partial(_time_python, _rest),
    "grpc": partial(_time_python, _grpc),
}


def _measure(name: str) -> Iterator[float]:
    with deployed(1) as deployment:
        yield from WAYS[name](deployment)
    with (
        deployed(1, {API_KEY: {"name": "ways", "permissions": ["admin"]}}) as deployment,
        patch.dict(os.environ, TQ_API_KEY=API_KEY, TQ_TLS_CA=str(deployment.certificate)),
    ):
        yield from WAYS[name](deployment)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large.ways", description=__doc__)
    arguments = parse_arguments(parser, list(WAYS), rounds=3)
    with stop_on_signals():
        rounds = [{name: list(_measure(name)) for name in arguments.names} for _ in range(arguments.rounds)]
    rows = [
        [
            f"`{name}`",
            *(rounded(median(column)) for column in zip(*(each[name] for each in rounds), strict=True)),
        ]
        for name in arguments.names
    ]
    print(table(("Milliseconds", *SIZES, *(f"{size}, TLS" for size in SIZES)), rows, align="--:"))
    print(f"\nRounds: {arguments.rounds}. {hardware()}.")


if __name__ == "__main__":
    main()
