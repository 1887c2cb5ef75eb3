"""Holds a stalled worker's sessions at the broker until the worker registers again."""

from __future__ import annotations

import asyncio
import random
import time
from functools import partial
from typing import Any

from tq.client.routing import Address, NodeSelector
from tq.client.tls import client_context
from tq.client.transport.aio_connection import ClientConnection
from tq.errors import LeaseLost, NotLeader, TqError
from tq.messages import Deliver, Heartbeat, Push, Register
from tq.parsing import parse_location
from tq.task import lease_ms
from tq.telemetry.logs import configure, get_logger
from tq.worker.connection import PING_TIMEOUT_S, REGISTER_TIMEOUT_S
from tq.worker.lease_keeper.watch import WorkerWatch
from tq.worker.startup import StartupSettings

log = get_logger("worker")

HOLD_S_MIN = 600.0
"""A worker stalled for this long, and longer than all its tasks' timeouts, is left to be declared lost."""
RETRY_S = 0.2


class _Session:
    def __init__(self, identity: dict[str, Any], addresses: tuple[Address, ...]) -> None:
        self.rotation = NodeSelector(addresses, time.monotonic)
        self.register = Register(**identity, capacity=0)._replace(
            session_id=bytes.fromhex(identity["session_id"]),
            queues=tuple(identity["queues"]),
            task_types=tuple(identity["task_types"]),
            queue_weights=(),  # the session keeps its weights
            parameters=(),
        )
        self.leases = 0


class SessionTakeover:
    def __init__(self, watch: WorkerWatch, settings: dict[str, Any]) -> None:
        startup = StartupSettings(*settings["startup"])
        configure(startup.log_level, startup.log_format)
        self._watch = watch
        self._api_key = startup.api_key or ""
        addresses, self._namespace = parse_location(startup.broker_addrs)
        self._sessions = [_Session(each, addresses) for each in settings["identities"]]
        self._tls = startup.tls_context()
        if settings["uses_tls"] and self._tls is None:
            # The context comes from App(tls=...) and cannot be serialized.
            own = startup.load_app().dialing()["tls"]
            self._tls = client_context() if isinstance(own, bool) else own
        self._give_up_at = 0.0

    def run(self) -> None:
        """Cover one stall."""
        self._give_up_at = time.monotonic() + HOLD_S_MIN
        asyncio.run(self._cover_all())

    async def _cover_all(self) -> None:
        """End as soon as the worker is back for one session, so that a new stall is detected for all."""
        covers = [asyncio.create_task(self._cover_stall(each)) for each in self._sessions]
        done, others = await asyncio.wait(covers, return_when=asyncio.FIRST_COMPLETED)
        for cover in done:
            cover.result()
        if others:
            self._watch.announce_takeover()

    async def _cover_stall(self, session: _Session) -> None:
        while not self._watch.has_ticked():
            address = session.rotation.current
            try:
                if self._should_hold():
                    await self._hold_session(session, address)
            except LeaseLost:
                return  # the worker has taken its session back
            except TqError as error:
                if isinstance(error, NotLeader) and error.leader:
                    session.rotation.redirect(address, error.leader)
                else:
                    session.rotation.failed(address, random.Random())
            await asyncio.sleep(RETRY_S)

    def _should_hold(self) -> bool:
        return time.monotonic() < self._give_up_at and not self._watch.is_suspended()

    async def _hold_session(self, session: _Session, address: Address) -> None:
        loop, worker_id = asyncio.get_running_loop(), session.register.worker_id
        session.leases = 0
        connection = await ClientConnection.open(
            address,
            role="worker",
            token=self._api_key,
            name=worker_id,
            namespace=self._namespace,
            tls=self._tls,
            reach_s=session.rotation.reach_s,
            on_push=partial(self._on_push, session),
        )
        try:
            await connection.request(session.register, loop.time() + REGISTER_TIMEOUT_S)
            text = "the worker is stalled, probably by a task that holds the GIL; use kind='process' for it"
            log.warning("worker_stalled", text, worker_id=worker_id)
            # A tick does not end the takeover: another task may stall the worker before it has registered.
            while self._should_hold():
                self._watch.has_ticked()
                self._watch.announce_takeover()
                await connection.request(Heartbeat(session.leases), loop.time() + PING_TIMEOUT_S)
                await asyncio.sleep(self._watch.tick_s)
        finally:
            connection.close()
            await connection.wait_closed()

    def _on_push(self, session: _Session, push: Push) -> None:
        """The broker redelivers the session's tasks, as the registration lists none. They are not run."""
        if isinstance(push, Deliver):
            session.leases += len(push.tasks)
            for task in push.tasks:
                self._give_up_at = max(self._give_up_at, time.monotonic() + lease_ms(task.timeout_ms) / 1000)
