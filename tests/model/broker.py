"""The real state machine and request handlers, without a network, a log or a disk."""

import asyncio
from functools import partial
from types import SimpleNamespace

from tests.model.warmth import WarmWorker
from tq.broker.engine.dispatcher import TaskDispatcher
from tq.broker.engine.handlers.streams import Streams
from tq.broker.engine.workflows.handlers import WorkflowHandlers
from tq.broker.engine.workflows.reader import WorkflowReader
from tq.broker.machine.commands import OpenSession, RaiseVersion, Tick
from tq.broker.machine.machine import Machine
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.broker.tables import KV_TABLE, Table
from tq.client.aio.client import AsyncClient
from tq.client.sync.client import Client
from tq.errors import TqError, Unsupported
from tq.messages import ListSteps


def open_session(worker, task_types, code, parking_types=()):
    """Return the command that registers a worker. Its name is also the id of its session."""
    session = OpenSession(worker.encode(), worker, ("default",), task_types, 100, (), "", 0, "")
    if parking_types:
        session = session._replace(parking_types=parking_types)
    return session._replace(code=code) if "code" in OpenSession._fields else session


def _is_hold(request):
    return type(request).__name__ == "HoldWait"  # old releases lack the class


class Rows:
    """What the machine and the dispatcher read from the store."""

    def __init__(self):
        self._ended, self._kv, self._payloads, self.results = {}, {}, {}, {}
        self.result = self.results.get
        self.get, self.kv_row, self.member_result = self._ended.get, self._kv.get, self.results.get

    def write(self, outcome):
        self._ended.update(outcome.archived)
        self._payloads.update(outcome.payloads)
        for table, key, value in outcome.writes:
            if table is KV_TABLE:
                self._kv[key] = value
            elif table is Table.RESULT:
                self.results[key] = value

    def known(self, task_ids):
        return [each for each in task_ids if self._ended.get(each)]

    def payloads(self, seqs):
        return self._payloads

    def metadata(self, seq):
        return {}


class Broker:
    """Each command is an entry of its own. on_applied: gets the outcome of each."""

    def __init__(self, loop, session, on_applied, warm_ms=0):
        self.rows = Rows()
        self.machine = Machine(self.rows)
        self.state = state = self.machine.state
        self._loop, self._on_applied = loop, on_applied
        self._timer, self._due_ms = None, None
        self._dispatcher = TaskDispatcher(loop, self.rows, None, loop, propose=None)
        admission = SimpleNamespace(admit=lambda request, on_reply: on_reply)
        registry = SimpleNamespace(progress_of=lambda task: None)
        self.warm = WarmWorker(loop, self, warm_ms) if warm_ms else None
        hooks = {"on_signal": self.warm.holds.on_signal} if self.warm else {}
        self._handlers = (
            WorkflowHandlers(state, self, admission, **hooks).handlers()
            | WorkflowReader(self.machine).handlers()
            | Streams(loop, state, self, None, registry).handlers()
        )
        self.rows.write(self.machine.apply(1, loop.now_ms(), [RaiseVersion(SUPPORTED_VERSION), session]))

    def apply(self, command):
        outcome = self.machine.apply(self.state.index + 1, self._loop.now_ms(), [command])
        self.rows.write(outcome)
        if (due_ms := self.machine.next_due_ms()) != self._due_ms:
            if self._timer is not None:
                self._timer.cancel()
            self._due_ms = due_ms
            self._timer = due_ms and self._loop.call_later((due_ms - self._loop.now_ms()) / 1000, self._tick)
        self._on_applied(outcome)
        if self.warm:
            self._loop.call_soon(self.warm.on_applied, outcome)
        return outcome.replies[0]

    def _tick(self):
        self._due_ms = None
        self.apply(Tick())

    def add(self, command, on_reply, **_):
        """Stands in for the proposer."""
        on_reply(self.apply(command))

    def end_lingering(self):
        """No command lingers here."""

    def handle(self, request):
        """Return the reply or the error."""
        if _is_hold(request):
            return self.warm.hold_blocking(request)
        replies = []
        self._handlers[type(request)](None, request, replies.append)
        return replies[0]

    async def ahandle(self, request):
        return await self.warm.hold(request) if _is_hold(request) else self.handle(request)

    def delivery(self, task):
        return self._dispatcher._read_chunk([task])[0][0]

    def history(self, task_id):
        """Return the steps and the depth that `tq-worker --check-replay` reads."""
        steps = []
        while True:
            page = self.handle(ListSteps(task_id, len(steps), for_replay=True))
            steps += page.steps
            if len(steps) >= page.total or not page.steps:
                return steps, page.depth

    def find(self, task_id):
        return self.state.live_tasks.get(task_id) or self.rows.get(task_id)


class BlockingClient:
    """The methods of a client that steps use."""

    submit_workflow, get_workflow = Client.submit_workflow, Client.get_workflow

    def __init__(self, broker):
        self._broker = broker

    def call(self, request, *_, **__):
        if isinstance(reply := self._broker.handle(request), TqError):
            raise reply
        return reply

    _call = _read = call

    def get_task(self, *_, **__):
        raise Unsupported("only error messages need it")


class LoopClient(BlockingClient):
    """A request is applied at once, and its reply takes `latency_s`."""

    submit_workflow, get_workflow = AsyncClient.submit_workflow, AsyncClient.get_workflow

    def __init__(self, broker, latency_s):
        super().__init__(broker)
        self._travel = partial(asyncio.sleep, latency_s)

    async def call(self, request, *_, **__):
        reply = await self._broker.ahandle(request)
        await self._travel()
        if isinstance(reply, TqError):
            raise reply
        return reply

    _call = _read = call
