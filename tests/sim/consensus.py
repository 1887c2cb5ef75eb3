"""The simulator's interface to consensus, implemented by `stock` (pysyncobj) and `hardened` (tq)."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from random import Random
from typing import Any, NamedTuple, Protocol

from tests.sim.disk import SimDisk, SimDiskThread
from tests.sim.loop import SimLoop
from tests.sim.schedule import Options
from tests.sim.world import World
from tq.broker.replication.log import ReplicatedLog
from tq.broker.storage.store import Store
from tq.clock import Clock
from tq.errors import TqError


class Watcher(Protocol):
    """Hears of everything the invariants are about, as it happens."""

    def added(self, node: str, index: int, term: int, previous_term: int, digest: int) -> None:
        """An entry was added to a node's log. digest: of its content."""
        ...

    def cut(self, node: str, index: int, commit_index: int, applied_index: int) -> None:
        """A node's log loses the entries from index on."""
        ...

    def applied(self, node: str, index: int, digest: int) -> None:
        """An entry goes to the state of a node."""
        ...

    def covered(self, what: str) -> None:
        """Record that the run reached a situation that coverage requires."""
        ...

    def violated(self, kind: str, node: str, text: str) -> None: ...


class Environment(NamedTuple):
    """What a process finds when it starts."""

    node: str
    members: tuple[str, ...]
    world: World
    loop: SimLoop
    disk: SimDisk
    disk_thread: SimDiskThread
    store_thread: SimDiskThread
    clock: Clock
    rng: Random
    drive: Any
    options: Options
    watcher: Watcher
    send: Callable[[str, Any], bool]
    cut: Callable[[str], None]
    on_fatal: Callable[[BaseException], None]
    wall: Any = None
    """The machine's clock, of which `clock` may hold a jump back."""
    resync: Callable[[], None] = lambda: None
    """Sets the node's data aside, and restarts it."""


class Consensus(Protocol):
    """One incarnation of one node."""

    @property
    def log(self) -> ReplicatedLog: ...

    @property
    def store(self) -> Store:
        """The store the applier begins with."""
        ...

    @property
    def term(self) -> int: ...

    @property
    def is_leader(self) -> bool: ...

    @property
    def commit_index(self) -> int: ...

    @property
    def delivered_index(self) -> int:
        """The last entry of which it was said that it is committed."""
        ...

    @property
    def members(self) -> frozenset[str]: ...

    def members_since(self, index: int) -> set[frozenset[str]]:
        """Who voted, by each configuration that was in force since this entry was added."""
        ...

    @property
    def rolled_back(self) -> tuple[str, ...]:
        """Leader only: the nodes that its health names for having lost acknowledged entries."""
        ...

    def matches(self) -> dict[str, int]:
        """Leader only: how far each other node's log is known to equal this one's."""
        ...

    def term_at(self, index: int) -> int | None:
        """The term of an entry held in memory; None when it is not held."""
        ...

    def durable_term_at(self, index: int) -> int | None:
        """Like `term_at`, on disk (for the library, in the kernel); 0 if trimmed."""
        ...

    def admits(self, peer: str, disk: str) -> bool:
        """Whether a node that shows this disk is believed to be the peer."""
        ...

    def is_whole(self, node: str, disk: str) -> bool:
        """Whether this one counts the node, with this disk, among those that vote."""
        ...

    def begin(
        self,
        replace: Callable[[Store], None],
        hand_over: Callable[[], None],
        lead: Callable[[bool], None],
    ) -> None:
        """Start. replace: called on snapshot installation. hand_over: flushes writes. lead: reports
        leadership.
        """
        ...

    def refused(self, peer: str, epoch: int) -> None:
        """The peer did not let this node in."""
        ...

    def connected(self, peer: str, epoch: int) -> None: ...

    def disconnected(self, peer: str, epoch: int) -> None: ...

    def gone(self, peer: str, epoch: int, how: str) -> None:
        """See `network.Endpoint.gone`."""
        ...

    def receive(self, peer: str, frame: Any, epoch: int) -> None: ...

    def read_index(self, done: Callable[[int | TqError], None]) -> None:
        """Pass `done` an applied index that covers all earlier acknowledged writes."""
        ...

    def compact(self) -> None:
        """Make a snapshot and forget the log before it, now."""
        ...

    def transfer(self, peer: str) -> None:
        """Hand leadership over, if this node has it."""
        ...

    def remove(self, peer: str) -> None:
        """Take a node out of the configuration, if this node leads."""
        ...

    def add(self, peer: str) -> None:
        """Take a node in."""
        ...


class NodeFactory(NamedTuple):
    """Creates nodes of one implementation.

    `drive` builds the persistent state and `start` a process. `unsynced` describes any unsynced data that an
    outgoing frame depends on. `during` wraps a whole run. With `is_fail_stop`, an exception ends the process.
    """

    name: str
    drive: Callable[[SimDisk, str], Any]
    start: Callable[[Environment], Consensus]
    unsynced: Callable[[Consensus, str, Any], str]
    during: Callable[[Options], AbstractContextManager[None]]
    is_fail_stop: bool
