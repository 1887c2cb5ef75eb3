"""The worker's sessions, as the lease keeper registers them."""

import random
import time
from collections.abc import Callable
from typing import Any

from tq.client.aio.connection import ClientConnection
from tq.client.tls import client_context
from tq.dialling.routes import Dial
from tq.dialling.selector import Address, NodeSelector
from tq.errors import NotLeader, TqError
from tq.messages import Deliver, Delivery, Drain, Push, Register
from tq.model.parameters import Parameters
from tq.model.parsing import parse_location
from tq.telemetry.logs import configure
from tq.worker.startup import StartupSettings

RETRY_S = 0.2


class KeptSession:
    """A worker's session that the lease keeper holds for it.

    leases: its tasks, without payloads. The broker redelivers them, as the registration lists none.
    """

    def __init__(self, identity: dict[str, Any], addresses: tuple[Address, ...]) -> None:
        self.rotation = NodeSelector(addresses, time.monotonic)
        self.register = Register(**identity, capacity=0)._replace(
            session_id=bytes.fromhex(identity["session_id"]),
            queues=tuple(identity["queues"]),
            task_types=tuple(identity["task_types"]),
            parking_types=tuple(identity["parking_types"]),
            deploy_exceptions=tuple(identity["deploy_exceptions"]),
            queue_weights=(),  # the session keeps its weights
            task_options=(),  # and the broker the options
            # Without them, a new leader would conclude that the worker's handlers declare no names.
            parameters=tuple((name, Parameters(*fields)) for name, fields in identity["parameters"]),
            reports_stacks=True,
            loads_results=True,  # or the broker would park a task that is running
        )
        self.leases: dict[bytes, Delivery] = {}
        self.is_draining = False

    def note_push(self, push: Push) -> None:
        if isinstance(push, Deliver):
            self.leases |= {task.task_id: task._replace(payload=b"") for task in push.tasks}
        elif isinstance(push, Drain):
            self.is_draining = True

    def note_failure(self, dial: Dial, error: TqError) -> TqError:
        """Choose the next address, and return the error to act on."""
        error = self.rotation.review(dial, error)
        if isinstance(error, NotLeader) and error.leader:
            self.rotation.redirect(dial.address, error.leader)
        else:
            self.rotation.failed(dial.address, random.Random())
        return error


class KeptSessions:
    def __init__(self, settings: dict[str, Any]) -> None:
        startup = StartupSettings(*settings["startup"])
        configure(startup.log_level, startup.log_format)
        self._api_key = startup.api_key or ""
        addresses, self._namespace = parse_location(startup.broker_addrs)
        self.all = [KeptSession(each, addresses) for each in settings["identities"]]
        batching = [each.register for each in self.all if each.register.runs_batches]
        self.batch_types = frozenset(name for register in batching for name in register.task_types)
        self._tls = startup.tls_context()
        if settings["uses_tls"] and self._tls is None:
            # The context comes from App(tls=...) and cannot be serialized.
            own = startup.load_app().dialing()["tls"]
            self._tls = client_context() if isinstance(own, bool) else own

    async def connect(
        self, session: KeptSession, dial: Dial, on_push: Callable[[Push], None]
    ) -> ClientConnection:
        session.leases = {}
        return await ClientConnection.open(
            dial,
            role="worker",
            token=self._api_key,
            name=session.register.worker_id,
            namespace=self._namespace,
            tls=self._tls,
            on_push=on_push,
        )
