"""The worker's side of the lease keeper: start the process and send it ticks from the main loop."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress

from tq.telemetry.logs import get_logger
from tq.worker.connection import ConnectOptions, WorkerIdentity
from tq.worker.lease_keeper.watch import tick_interval_s
from tq.worker.startup import StartupSettings

log = get_logger("worker")

RESTART_DELAY_S = 5.0


async def run_lease_keeper(
    identities: Sequence[WorkerIdentity],
    connect: ConnectOptions,
    startup: StartupSettings,
    on_takeover: Callable[[], None],
) -> None:
    """Keep a lease keeper running until cancelled. `on_takeover` is called while it has a session."""
    resolved = startup._replace(broker_addrs=connect.urls, api_key=connect.api_key)
    settings = {
        "identities": [each._asdict() | {"session_id": each.session_id.hex()} for each in identities],
        "startup": resolved,
        "uses_tls": connect.tls is not None,
    }
    tick_s = tick_interval_s(identities[0].heartbeat_ms)
    while True:
        try:
            await _run_process(json.dumps(settings), tick_s, on_takeover)
        except OSError as error:
            log.warning(
                "lease_keeper_failed", f"the lease keeper is not running and will be restarted: {error}"
            )
        await asyncio.sleep(RESTART_DELAY_S)


async def _run_process(settings: str, tick_s: float, on_takeover: Callable[[], None]) -> None:
    """Raises OSError if the process cannot start or has exited."""
    loop = asyncio.get_running_loop()
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            process = _spawn(theirs)
        try:
            ours.setblocking(False)
            await loop.sock_sendall(ours, settings.encode() + b"\n")
            while True:
                await asyncio.sleep(tick_s)
                with suppress(BlockingIOError):
                    ours.send(b".")
                    if ours.recv(65_536):
                        on_takeover()
        finally:
            process.kill()
            process.wait()


def _spawn(pipe: socket.socket) -> subprocess.Popen[bytes]:
    # -P: modules in the application's directory must not shadow the standard library.
    return subprocess.Popen([sys.executable, "-P", "-m", "tq.worker.lease_keeper"], stdin=pipe.fileno())
