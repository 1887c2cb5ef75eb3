"""Workers that register with the leader, run tasks and keep their leases across failovers."""

from collections.abc import Callable, Sequence
from functools import partial

from tests.sim.clients import HOP_SECONDS, TASK_TYPE
from tests.sim.history import History
from tests.sim.node import Process, SimNode
from tests.sim.world import World
from tq.errors import TqError, Unsupported
from tq.messages import (
    SETTLED_OK,
    Abort,
    Deliver,
    Held,
    Prefetch,
    Push,
    Register,
    Registered,
    Reply,
    SaveStep,
    Settle,
    Settled,
    SettleItem,
    StepRef,
)
from tq.messages.workflows import DONE, FAILED
from tq.model.limits import PREFETCH_WAIT_MS_MAX
from tq.model.task import CRASH_LIMIT, Cause, Limit

HEARTBEAT_SECONDS = 1.0
LOOK_SECONDS = 0.3
ANSWER_SECONDS = 2.0
RUN_SECONDS = (0.002, 0.2)
CAPACITY = 2
PREFETCH = 14
CAUSES = (Cause.DONE,) * 9 + (Cause.ERROR,)
POISON_SHARE = 64
"""One task in this many crashes twice, so that its last attempt runs alone."""
ABANDONED_SHARE, ABANDONED_SECONDS = 4, 0.3
"""One in this many tasks with a concurrency limit runs on for so long after it is settled."""
VENDOR_OUTCOMES = ((Cause.DONE, ""), (Cause.ERROR, "")) * 3 + ((Cause.SNOOZED, "api"), (Cause.ERROR, "*"))
"""The (cause, pause) of tasks with a breaker."""
VENDOR_STEPS, STEP_OUTCOMES = (0, 0, 1, 2), (DONE, DONE, DONE, FAILED)

Lease = tuple[bytes, int]


class Connection:
    """A worker's connection, which is the broker's `Peer`. Pushes arrive after a delay."""

    def __init__(self, process: Process, hop: Callable[[Callable[[], None]], None], worker: Worker) -> None:
        self.process = process
        self._hop = hop
        self._worker = worker

    def push(self, push: Push) -> None:
        self._hop(lambda: self._worker.arrived(self, push))

    def dismiss(self, error: TqError) -> None:
        self._hop(lambda: self._worker.dismissed(self))


class Worker:
    """It knows who leads when it looks for a broker, and then only what that one tells it."""

    task_type = TASK_TYPE
    code = ""
    is_broken = False
    """It fails every task at once."""
    parking_types: tuple[str, ...] = ()

    def __init__(self, name: str, world: World, nodes: Sequence[SimNode], history: History) -> None:
        self._world = world
        self._nodes = nodes
        self._history = history
        self._rng = world.stream(f"worker/{name}")
        self._name = name
        self._session_id = self._rng.randbytes(16)
        self._connection: Connection | None = None
        self._is_registered = False
        self._asked = 0.0
        self._running: set[Lease] = set()
        self._prefetched: list[Lease] = []
        self._unconfirmed: list[Lease] = []
        self._limit = 0
        self._poisoned: set[Lease] = set()
        self._with_breaker: set[Lease] = set()
        self._abandoned: set[Lease] = set()
        self._finished: dict[Lease, SettleItem] = {}
        self._sent: set[Lease] = set()
        self.is_dead = False

    def start(self) -> None:
        self._world.after(self._rng.random() * LOOK_SECONDS, self._look)

    def die(self) -> None:
        self.is_dead = True
        self._leave()

    def dismissed(self, connection: Connection) -> None:
        """The broker let it go."""
        if connection is self._connection:
            self._leave()

    def _hop(self, arrive: Callable[[], None]) -> None:
        self._world.after(self._rng.uniform(*HOP_SECONDS), arrive)

    # ------------------------------------------------------------ where the broker is

    def _look(self) -> None:
        if self.is_dead:
            return
        self._world.after(LOOK_SECONDS, self._look)
        if self._connection is not None and self._connection.process.loop.is_dead:
            self._leave()
        if self._connection is None:
            self._register()
        elif self._world.now - self._asked > ANSWER_SECONDS:
            self._leave()
        elif self._is_registered:
            self._send_heartbeat(self._connection)
            started = tuple(one for one in self._unconfirmed if one in self._running)
            self._unconfirmed = []
            if started or not self._limit:  # an idle worker must let the log go quiet
                self._prefetch(Prefetch(PREFETCH, started=started))
            self._settle()

    def _register(self) -> None:
        leading = [node.process for node in self._nodes if node.is_leading and node.process is not None]
        if not leading:
            return
        process = self._rng.choice(leading)
        connection = self._connection = Connection(process, self._hop, self)
        self._asked = self._world.now
        self._prefetched.clear()
        self._limit = 0
        holds = tuple(sorted(self._running | set(self._finished)))
        request = Register(
            self._session_id,
            self._name,
            ("default",),
            (self.task_type,),
            CAPACITY,
            holds,
            int(HEARTBEAT_SECONDS * 1000),
            code=self.code,
            parking_types=self.parking_types,
        )

        def answer(reply: Reply | TqError) -> None:
            self._hop(lambda: self._registered(connection, reply))

        assert process.broker is not None
        process.loop.call_soon(process.broker.register, connection, request, answer)

    def _registered(self, connection: Connection, reply: Reply | TqError) -> None:
        if connection is not self._connection or self.is_dead:
            return
        if not isinstance(reply, Registered):
            self._leave()
            return
        self._is_registered = True
        self._asked = self._world.now
        for lease in reply.lost:
            self._history.counts["leases lost"] += 1
            self._running.discard(lease)
            self._finished.pop(lease, None)
        self._settle()

    def _leave(self) -> None:
        connection, self._connection = self._connection, None
        self._is_registered = False
        self._sent.clear()
        if connection is not None and connection.process.broker is not None:
            connection.process.loop.call_soon(connection.process.broker.gone, connection)

    def _send_heartbeat(self, connection: Connection) -> None:
        process = connection.process
        assert process.broker is not None

        def answer(reply: Reply | TqError) -> None:
            if connection is self._connection:
                if isinstance(reply, TqError):
                    self._leave()
                else:
                    self._asked = self._world.now

        process.loop.call_soon(process.broker.heartbeat, connection, answer)

    # ------------------------------------------------------------ tasks

    def arrived(self, connection: Connection, push: Push) -> None:
        """The broker said something by itself."""
        if connection is not self._connection or self.is_dead:
            return
        if isinstance(push, Deliver):
            for task in push.tasks:
                lease = (task.task_id, task.token)
                if lease in self._running or lease in self._finished or lease in self._prefetched:
                    continue
                self._history.counts["deliveries"] += 1
                self._history.counts["last attempts"] += task.is_isolated and task.attempt >= CRASH_LIMIT
                if task.task_id[-1] % POISON_SHARE == 0 and task.attempt < CRASH_LIMIT:
                    self._poisoned.add(lease)
                if task.limits & Limit.BREAKER:
                    self._with_breaker.add(lease)
                if task.limits & Limit.CONCURRENCY and task.task_id[-1] % ABANDONED_SHARE == 0:
                    self._abandoned.add(lease)
                if task.is_prefetched:
                    self._prefetched.append(lease)
                    self._world.after(PREFETCH_WAIT_MS_MAX / 1000, partial(self._give_back, lease))
                else:
                    self._start(lease)
            self._fill_slots()
        elif isinstance(push, Held):
            self._history.counts["workers held" if push.reason else "workers returned"] += 1
        elif isinstance(push, Abort):
            for task_id, token, _ in push.items:
                self._running.discard((task_id, token))

    def _start(self, lease: Lease) -> None:
        self._running.add(lease)
        if self.is_broken:
            item = SettleItem(*lease, int(Cause.ERROR), error="no database", delay_ms=0)
            self._world.after(RUN_SECONDS[0], partial(self._finish, lease, item))
            return
        seconds = self._rng.uniform(*RUN_SECONDS)
        self._world.after(seconds, partial(self._finish, lease))
        if lease in self._with_breaker:
            for _ in range(self._rng.choice(VENDOR_STEPS)):
                self._world.after(self._rng.uniform(0, seconds), partial(self._save_step, lease))

    def _save_step(self, lease: Lease) -> None:
        """It is sent once, and the reply is ignored."""
        if self._connection is not None and lease in self._running:
            value, process = self._rng.randbytes(8), self._connection.process
            saving = SaveStep(StepRef(*lease, value.hex(), 1), value, state=self._rng.choice(STEP_OUTCOMES))
            process.loop.call_soon(process.broker.handle, None, saving, lambda _: None)

    def _fill_slots(self) -> None:
        while self._prefetched and len(self._running) < CAPACITY:
            self._unconfirmed.append(self._prefetched.pop(0))
            self._start(self._unconfirmed[-1])
            self._history.counts["prefetched and started"] += 1

    def _give_back(self, overdue: Lease) -> None:
        if overdue in self._prefetched and not self.is_dead:
            returned, self._prefetched = self._prefetched, []
            self._history.counts["prefetched and returned"] += len(returned)
            self._prefetch(Prefetch(0, returned=tuple(returned)))

    def _prefetch(self, request: Prefetch) -> None:
        connection = self._connection
        if connection is None or connection.process.broker is None:
            return

        def answer(reply: Reply | TqError) -> None:
            self._limit = 0 if isinstance(reply, TqError) else request.limit
            has_failed = isinstance(reply, TqError) and not isinstance(reply, Unsupported)
            if has_failed and (request.started or request.returned):  # as in tq/worker/link/prefetch.py
                self._hop(lambda: self.dismissed(connection))

        connection.process.loop.call_soon(connection.process.broker.prefetch, connection, request, answer)

    def _finish(self, lease: Lease, item: SettleItem | None = None) -> None:
        if self.is_dead or lease not in self._running:
            return
        self._running.discard(lease)
        if item is None and lease in self._with_breaker:
            cause, pause = self._rng.choice(VENDOR_OUTCOMES)
            item = SettleItem(*lease, int(cause), delay_ms=200, pause=pause)
        if item is None and lease in self._poisoned:
            item = SettleItem(*lease, int(Cause.CRASH), error="it crashed", logs="its last line")
        self._finished[lease] = item or SettleItem(*lease, int(self._rng.choice(CAUSES)), delay_ms=200)
        self._fill_slots()
        self._settle()

    def _settle(self) -> None:
        """Settle what is finished; what one broker did not answer goes to the next as it was."""
        connection = self._connection
        sent = tuple(one for one in self._finished.items() if one[0] not in self._sent)
        if connection is None or not self._is_registered or not sent:
            return
        self._sent.update(lease for lease, _ in sent)
        items = tuple(item for _, item in sent)
        abandoned = tuple(lease for lease, _ in sent if lease in self._abandoned)

        def answer(reply: Reply | TqError) -> None:
            self._hop(lambda: self._settled(connection, sent, reply))

        process = connection.process
        assert process.broker is not None
        process.loop.call_soon(process.broker.settle, connection, Settle(items, abandoned), answer)

    def _end_abandoned(self, lease: Lease) -> None:
        self._abandoned.discard(lease)
        if not self.is_dead:
            self._history.counts["abandoned"] += 1
            self._finished[lease] = SettleItem(*lease, int(Cause.LEASE_LOST))
            self._settle()

    def _settled(
        self, connection: Connection, sent: tuple[tuple[Lease, SettleItem], ...], reply: Reply | TqError
    ) -> None:
        if not isinstance(reply, Settled):
            if connection is self._connection:
                self._leave()
            return
        self._asked = max(self._asked, self._world.now)
        for (lease, item), code in zip(sent, reply.codes, strict=True):
            if self._finished.pop(lease, None) is None:
                continue
            self._sent.discard(lease)
            if lease in self._abandoned:
                self._world.after(ABANDONED_SECONDS, partial(self._end_abandoned, lease))
            self._history.counts["settled" if code == SETTLED_OK else "fenced"] += 1
            if code == SETTLED_OK and item.cause == Cause.DONE:
                self._history.done.setdefault(lease[0], []).append(lease[1])
