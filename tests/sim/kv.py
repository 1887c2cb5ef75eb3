"""Clients of the key-value store and of topics, and their checks.

- I17: an acknowledged sealed field keeps its value, and no other put to it is acknowledged as written.
- I18: all nodes end with the same rows, and nothing that was due is left.
- I19: a watch ends with the final state.
- I20: a subscriber gets each message at most once, and still gets messages after the faults.
"""

from collections.abc import Callable, Sequence
from functools import partial

from tests.sim.history import History
from tests.sim.invariants import Invariants
from tests.sim.node import SimNode
from tests.sim.world import World
from tq.broker.engine.kv.reader import read_page
from tq.broker.tables import KV_TABLE
from tq.client.changes import Change, KeyView
from tq.errors import TqError
from tq.messages import (
    KvChanged,
    KvDelete,
    KvGet,
    KvPage,
    KvPut,
    KvWatch,
    Publish,
    Push,
    Reply,
    Request,
    Subscribe,
    TopicMessage,
)

SEALED_KEY = "sealed"
KEYS = (SEALED_KEY, "a", "b")
SEALED_FIELDS = 500
"""Few enough for one page, however long the run takes to drain."""
TOPIC = "news"
HOP_SECONDS = 0.005
RECONNECT_SECONDS = 0.2
TTLS_MS = (0, 0, 100, 900)


class _Connection:
    """A connection to one run of a broker. Delivers in order, with a fixed delay, until either side ends."""

    def __init__(self, world: World, node: SimNode, on_push: Callable[[Push], None]) -> None:
        self._world, self._node, self._on_push = world, node, on_push
        self._process = node.process
        self._components = node.broker.components
        self._is_dismissed = False
        self.is_behind = False

    @property
    def is_open(self) -> bool:
        broker = self._node.broker
        return not self._is_dismissed and broker is not None and broker.components is self._components

    def send(self, request: Request, on_reply: Callable[[Reply], None] = lambda _: None) -> None:
        """An error closes the connection."""

        def answer(reply: Reply | TqError) -> None:
            self._receive(self.dismiss if isinstance(reply, TqError) else on_reply, reply)

        self._process.loop.call_soon(self._process.broker.handle, self, request, answer)

    def push(self, push: Push) -> None:
        self._receive(self._on_push, push)

    def dismiss(self, error: TqError) -> None:
        self._is_dismissed = True

    def _receive(self, handle: Callable[..., None], message: object) -> None:
        self._world.after(HOP_SECONDS, lambda: handle(message) if self.is_open else None)


class KvClients:
    """Writers and publishers that never wait, and one client that watches every key and subscribes."""

    def __init__(
        self, world: World, nodes: Sequence[SimNode], history: History, invariants: Invariants, rate: float
    ) -> None:
        self._world, self._nodes, self._rate = world, nodes, rate
        self._counts, self._violated = history.counts, invariants.violated
        self._rng = world.stream("kv")
        self._made = 0
        self._sealed: dict[str, bytes] = {}
        self._listener: _Connection | None = None
        self._views = {key: KeyView(key) for key in KEYS}
        self._seen: dict[tuple[str, str], bytes] = {}
        self._heard: set[bytes] = set()
        self._is_reading = self._is_stale = False
        self.is_stopped = False

    def start(self) -> None:
        self._write()
        self._listen()

    # ------------------------------------------------------------ writing

    def _connect(self) -> _Connection | None:
        leading = [node for node in self._nodes if node.is_leading and node.broker is not None]
        return _Connection(self._world, self._rng.choice(leading), self._on_push) if leading else None

    def _send(self, request: Request, on_reply: Callable[[Reply], None] = lambda _: None) -> None:
        if (connection := self._connect()) is not None:
            connection.send(request, on_reply)

    def _write(self) -> None:
        if self.is_stopped:
            return
        rng = self._rng
        self._world.after(rng.expovariate(self._rate), self._write)
        self._made += 1
        value, key, field, draw = b"%d" % self._made, rng.choice(KEYS[1:]), rng.choice("wxyz"), rng.random()
        if draw < 0.3:
            put = KvPut(SEALED_KEY, str(self._made // 8 % SEALED_FIELDS), value, seal=True, put_id=self._made)
            for delay in (0.0, rng.random()):  # the second is a resend
                self._world.after(delay, partial(self._send, put, partial(self._on_sealed, put)))
        elif draw < 0.7:
            self._send(KvPut(key, field, value, rng.choice(TTLS_MS)))
        elif draw < 0.8:
            self._send(KvDelete(key, rng.choice((field, None))))
        else:
            self._send(Publish(TOPIC, value))

    def _on_sealed(self, put: KvPut, reply: Reply) -> None:
        self._counts["kv puts"] += 1
        if reply.written:
            self._sealed.setdefault(put.field, put.value)
        if reply.written != (self._sealed.get(put.field) == put.value):
            self._violated("I17 seal broken", "", f"field {put.field}")

    # ------------------------------------------------------------ listening

    def _listen(self) -> None:
        self._world.after(RECONNECT_SECONDS, self._listen)
        if self._listener is not None and self._listener.is_open:
            self._listener.is_behind = not self.is_stopped and self._rng.random() < 0.2
        elif (connection := self._connect()) is not None:
            self._listener, self._is_reading = connection, False
            connection.send(Subscribe((TOPIC,)))
            connection.send(KvWatch(KEYS), lambda _: self._read())

    def _read(self) -> None:
        self._is_stale = self._is_reading
        if not self._is_reading:
            self._is_reading = True
            for view in self._views.values():
                view.begin_read()
            self._listener.send(KvGet(KEYS), self._on_page)

    def _on_page(self, page: KvPage) -> None:
        self._counts["kv reads"] += 1
        for item in page.items:
            self._note(self._views[item.key].on_item(item))
        for view in self._views.values():
            self._note(view.end_read())
        self._is_reading = False
        if self._is_stale:
            self._read()

    def _on_push(self, push: Push) -> None:
        if isinstance(push, TopicMessage):
            if push.payload in self._heard:
                self._violated("I20 message repeated", "", repr(push.payload))
            self._heard.add(push.payload)
        elif isinstance(push, KvChanged):
            for change in push.changes:
                self._note(self._views[change.key].on_push(change))
            if push.stale_keys:
                self._read()

    def _note(self, changes: list[Change]) -> None:
        for key, field, value in changes:
            if value is None:
                del self._seen[key, field]
            else:
                self._seen[key, field] = value

    # ------------------------------------------------------------ checking

    def problems(self) -> list[str]:
        """The invariants that do not hold yet. Call it repeatedly once the faults and writes have ended."""
        brokers = [node.broker for node in self._nodes if node.broker is not None]
        if not brokers or brokers[0].machine.state.version < 2:
            return []
        self._made += 1
        self._send(Publish(TOPIC, b"probe %d" % self._made))
        items = read_page(brokers[0].store, KvGet(KEYS)).items
        stored = {item[:2]: item.value for item in items}
        holds = {
            "I17 acknowledged put lost": all(
                stored.get((SEALED_KEY, field)) == value for field, value in self._sealed.items()
            ),
            "I18 rows differ": len({tuple(broker.store.scan(KV_TABLE)) for broker in brokers}) == 1,
            "I18 not expired": not any(broker.machine.kv.totals.due_rows for broker in brokers),
            "I19 watch is behind": self._seen == stored,
            "I20 not subscribed": any(payload.startswith(b"probe") for payload in self._heard),
        }
        return [name for name, is_true in holds.items() if not is_true]
