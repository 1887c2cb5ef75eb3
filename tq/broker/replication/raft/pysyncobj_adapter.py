"""Isolates pysyncobj. No other module may use its private names.

The library decides terms, votes, roles, the commit index and the order of applying. It does not encode
messages, send or store entries, handle snapshots, parse commands or manage membership. Methods named
`_SyncObj__x` override its name-mangled private methods.

Each node executes its own copy of the library's main module, from hash-checked source, with the clock,
randomness, journal, node class, serializer, poller and pickle replaced. Nodes in one process thus share no
clock, the installed package is untouched, and any attempt to unpickle, dump or open a socket fails.
"""

from collections.abc import Callable, Iterable
from functools import lru_cache
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, ModuleType, SimpleNamespace
from typing import Any, NoReturn, Protocol

from tq.broker.replication.raft.interfaces import Monotonic, RaftJournal, RaftTimeouts, Rng
from tq.errors import Unsupported

VERSION = "0.3.17"
SOURCES = {
    "syncobj.py": "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4",
    "config.py": "fbbc7ff9f18e4d15a7fd563376e42f5bd192956879d4b810b056d5248b955698",
    "node.py": "e4a3f027cd8291f558334bb9c977e952f6b6989e7e1fa1588d3005ef0b990e2c",
    "fast_queue.py": "8477fe5fdf36d9766df933310d3d66ee953d1afc195b1e6482b3a1498fc517bd",
    "serializer.py": "4d39fde2f15000ad8f507ec229ebd4f6a86371b6f84d4dc1439a9cccd52857ee",
}
"""SHA-256 of the library files that run. Review and simulate a new release before changing these."""
NEVER = 2.0**60
"""A threshold that is never reached, which disables the library's log compaction."""


class _Node(str):
    """Replaces the library's Node, whose hash and equality are Python methods that run in every tick."""

    __slots__ = ()
    id = property(str)


def load_library(clock: Monotonic, rng: Rng, log: object) -> Any:
    """Return a private copy of the library that uses `log` as its journal.

    Raises Unsupported if the installed source is not the pinned release.
    """
    directory = _directory()
    library = ModuleType("pysyncobj.syncobj")
    library.__package__ = "pysyncobj"
    library.__file__ = str(directory / "syncobj.py")
    exec(_code(directory), library.__dict__)
    names: dict[str, object] = {
        "Node": _Node,
        "monotonicTime": clock,
        "random": SimpleNamespace(random=rng),
        "time": SimpleNamespace(sleep=_refuse),
        "pickle": SimpleNamespace(loads=_refuse, dumps=_refuse, load=_refuse, dump=_refuse),
        "createPoller": lambda _: SimpleNamespace(poll=lambda _: None),
        "createJournal": lambda _: log,
        "Serializer": lambda *_: SimpleNamespace(
            checkSerializing=lambda: (library.SERIALIZER_STATE.NOT_SERIALIZING, None)
        ),
        "globalDnsResolver": lambda: SimpleNamespace(
            setTimeouts=lambda *_: None, setPreferredAddrFamily=lambda _: None
        ),
    }
    missing = names.keys() - library.__dict__.keys()
    if missing:
        raise Unsupported(f"pysyncobj has no {', '.join(sorted(missing))}; install version {VERSION}")
    library.__dict__.update(names)
    return library


def _directory() -> Path:
    spec = find_spec("pysyncobj")
    if spec is None or spec.origin is None:
        raise Unsupported(f"a cluster needs pysyncobj {VERSION}, which is not installed")
    return Path(spec.origin).parent


@lru_cache(maxsize=1)
def _code(directory: Path) -> CodeType:
    """The checked source, compiled once: a simulation starts thousands of nodes."""
    for name, expected in SOURCES.items():
        content = (directory / name).read_bytes()
        found = sha256(content).hexdigest()
        if found != expected:
            raise Unsupported(
                f"{directory / name} is not that of pysyncobj {VERSION} (SHA-256 {found[:12]}..., not "
                f"{expected[:12]}...): tq's replication is audited against that release only; install it"
            )
    return compile((directory / "syncobj.py").read_bytes(), str(directory / "syncobj.py"), "exec")


def _refuse(*_: object, **__: object) -> NoReturn:
    raise AssertionError("the Raft library used a disabled feature: pickle, a dump or a sleep")


NO_OP = b""
"""The data of a new leader's first entry. It cannot be proposed."""
Item = tuple[bytes, int, int]


class LogView:
    """The journal as the library sees it: a list of (data, index, term) that starts with the base entry.

    The data is always empty. The library changes only the term, vote and commit index, and appends its no-op.
    """

    def __init__(self, journal: RaftJournal) -> None:
        self._journal = journal
        self.is_dirty = False
        """Whether a sync must precede further output. The commit index needs none, as it can be relearned."""
        self.has_new_term = False
        """Whether term or vote were changed and are not on the disk yet."""

    def __len__(self) -> int:
        """Return at least 1, since the library would otherwise begin the log with an entry of its own."""
        return self._journal.last.index - self._journal.base.index + 1

    def __getitem__(self, place: int) -> Item:
        """Return the first entry (0) or the last (-1)."""
        entry_id = (self._journal.base, self._journal.last)[place]
        return NO_OP, entry_id.index, entry_id.term

    def slice(self, start: int, count: int) -> list[Item]:
        """At most `count` entries from index `start` on; empty when `start` is not held."""
        journal = self._journal
        if start < journal.base.index:
            return []
        stop = min(start + count, journal.last.index + 1)
        return [(NO_OP, index, journal.entry_id(index).term) for index in range(start, stop)]

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append an entry. The library adds one entry: a new leader's first."""
        assert index == self._journal.last.index + 1, f"entry {index} added behind {self._journal.last.index}"
        self.append(term, NO_OP)

    def append(self, term: int, data: bytes) -> int:
        self.is_dirty = True
        return self._journal.append(term, data)

    def truncate_from(self, index: int) -> None:
        self.is_dirty = True
        self._journal.truncate_from(index)

    def clear(self) -> NoReturn:
        raise AssertionError("the Raft library wanted to clear the log")

    deleteEntriesFrom = deleteEntriesTo = clear  # noqa: N815  the library's names

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._journal.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self._journal.voted_for or None

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802
        self.is_dirty = self.has_new_term = True
        self._journal.set_term(term, voted_for or "")

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        return max(self._journal.commit_index, self._journal.base.index)

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802
        if index > self._journal.commit_index:
            self._journal.set_commit_index(index)

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Do nothing. The library's own journal would write its commit index now."""


FOLLOWER, CANDIDATE, LEADER = 0, 1, 2
"""The library's numbers of the roles."""
APPLY_ENTRIES_MAX = 256
"""Entries applied in one tick; the rest follow in the next, so that neither heartbeats nor the loop wait."""

QUORUM_CHECK_SECONDS = 0.02
"""How long a leader's steps may skip the library's check that a quorum still replies."""


class LibraryCallbacks(Protocol):
    """The core's callbacks, which the overridden methods of pysyncobj call."""

    may_campaign: bool
    """Whether the node may campaign in this tick, after a won pre-vote or a TimeoutNow."""

    def apply(self) -> None:
        """Apply the next committed entry."""
        ...

    def library_sends(self, peer: str, message: dict[str, Any]) -> None: ...

    def role_changed(self, old: int, new: int) -> None: ...


class SyncObjOverrides:
    """Overrides methods of pysyncobj's class, before which it is mixed in."""

    callbacks: LibraryCallbacks
    view: LogView

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:  # noqa: N802
        """Apply the next entry by its index (override O1).

        The original unpickles, and an error in it stops heartbeats or miscounts.
        """
        self.callbacks.apply()

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        """Do nothing, because the core handles snapshots (override O2).

        The original swallows errors and reports success.
        """
        raise AssertionError("the Raft library wanted to load a dump")

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        """Allow a campaign only after a pre-vote (override O3).

        Otherwise every follower stall deposes the leader.
        """
        return self.callbacks.may_campaign

    def _SyncObj__parseChangeClusterRequest(self, command: bytes) -> None:  # noqa: N802
        """Ignore membership changes, which `membership` handles instead (overrides O4 to O6).

        The original unpickles, loses the configuration on restart and allows two changes at once.
        """
        return

    def _SyncObj__getEntries(  # noqa: N802
        self,
        fromIDx: int | None,  # noqa: N803
        count: int | None = None,
        maxSizeBytes: int | None = None,  # noqa: N803
    ) -> list[Item]:
        """Return a bounded slice of entries without data (override O7). The original copies any number."""
        if fromIDx is None:
            return []
        return self.view.slice(fromIDx, min(count or APPLY_ENTRIES_MAX, APPLY_ENTRIES_MAX))

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Do nothing, which saves time, since nothing is queued through the library."""

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Do nothing, which saves time, since the thresholds are NEVER."""

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        """Send nothing, because `Replicator` sends the entries instead (override O9).

        The original sends the whole log without flow control, and floods empty messages during a dump.
        """


class _Transport:
    """The library's transport: sends through the core and receives from `SyncObjAdapter.deliver`."""

    ready = True

    def __init__(self, callbacks: LibraryCallbacks) -> None:
        self._callbacks = callbacks
        self.receive: Callable[[Any, dict[str, Any]], None] = _not_ready

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        self._callbacks.library_sends(node.id, message)
        return True

    def setOnMessageReceivedCallback(self, receive: Callable[[Any, dict[str, Any]], None]) -> None:  # noqa: N802
        self.receive = receive

    def _ignore(self, *_: object) -> None:
        """Do nothing. The library does not manage connections, read-only nodes or admin commands."""

    setOnNodeConnectedCallback = setOnNodeDisconnectedCallback = _ignore  # noqa: N815
    setOnReadonlyNodeConnectedCallback = setOnReadonlyNodeDisconnectedCallback = _ignore  # noqa: N815
    setOnUtilityMessageCallback = _ignore  # noqa: N815


class SyncObjAdapter:
    """A typed facade over one node's SyncObj. `voters` arguments exclude this node."""

    def __init__(
        self,
        node_id: str,
        voters: Iterable[str],
        view: LogView,
        callbacks: LibraryCallbacks,
        *,
        clock: Monotonic,
        rng: Rng,
        times: RaftTimeouts,
        applied: int,
    ) -> None:
        """Start the library's node.

        applied: the state's applied index, which is committed and durable here.
        """
        library = load_library(clock, rng, view)
        self._clock = clock
        self._callbacks = callbacks
        self.is_leader = False
        self._may_commit = False
        """Whether the match indexes or the voters may have changed since the last tick."""
        self._quorum_check_at = 0.0
        self._make_node = library.Node
        self._transport = _Transport(callbacks)
        configuration = library.SyncObjConf(
            autoTick=False,
            useFork=False,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            raftMinTimeout=times.election_min,
            raftMaxTimeout=times.election_max,
            leaderFallbackTimeout=times.election_max,
            # Unused, but the library requires it to be at least the election timeout.
            connectionTimeout=times.election_max,
            # Unused too, but it must be less than a third of the election timeout.
            appendEntriesPeriod=times.election_min / 4,
            logCompactionMinEntries=NEVER,
            logCompactionMinTime=NEVER,
            onStateChanged=self._on_role_changed,
        )
        kind: Any = type("HardenedSyncObj", (SyncObjOverrides, library.SyncObj), {})
        self._raft = kind.__new__(kind)
        self._raft.callbacks = callbacks
        self._raft.view = view
        self._raft.__init__(
            self._make_node(node_id),
            list(map(self._make_node, voters)),
            configuration,
            transport=self._transport,
        )
        self._set("raftLastApplied", applied)
        self._set("raftCommitIndex", max(self.commit_index, applied))

    @property
    def term(self) -> int:
        return self._raft._SyncObj__raftCurrentTerm  # type: ignore[no-any-return]

    @property
    def role(self) -> int:
        return self._raft._SyncObj__raftState  # type: ignore[no-any-return]

    @property
    def leader(self) -> str:
        """The leader followed in this term, empty = none known."""
        node = self._raft._SyncObj__raftLeader
        return node.id if node is not None else ""

    @property
    def commit_index(self) -> int:
        return self._raft._SyncObj__raftCommitIndex  # type: ignore[no-any-return]

    @property
    def applied(self) -> int:
        return self._raft._SyncObj__raftLastApplied  # type: ignore[no-any-return]

    @property
    def first_of_term(self) -> int:
        """Index of the entry this leader began its term with; only a leader has one."""
        return self._raft._SyncObj__noopIDx  # type: ignore[no-any-return]

    @property
    def deadline(self) -> float:
        """The election deadline."""
        return self._raft._SyncObj__raftElectionDeadline  # type: ignore[no-any-return]

    @deadline.setter
    def deadline(self, at: float) -> None:
        self._set("raftElectionDeadline", at)

    def fresh_timeout(self) -> float:
        """Return a new random election timeout, in seconds."""
        return self._raft._SyncObj__generateRaftTimeout()  # type: ignore[no-any-return]

    def tick(self) -> None:
        """Let the library campaign, commit, check its quorum and apply, unless it would do none of those."""
        raft, now = self._raft, self._clock()
        if self.is_leader:
            is_due = self._may_commit or now >= self._quorum_check_at or not raft._SyncObj__otherNodes
        else:
            is_due = self._callbacks.may_campaign
        if is_due or raft._SyncObj__raftLastApplied < raft._SyncObj__raftCommitIndex:
            self._may_commit, self._quorum_check_at = False, now + QUORUM_CHECK_SECONDS
            raft.doTick(0.0)

    def deliver(self, peer: str, message: dict[str, Any]) -> None:
        self._may_commit = True
        self._transport.receive(self._make_node(peer), message)

    def set_voters(self, voters: Iterable[str]) -> None:
        """Replace the other voters (O6). New ones start with a match index of 0."""
        wanted = {self._make_node(voter) for voter in voters}
        match, next_index, heard = (
            self._get(name) for name in ("raftMatchIndex", "raftNextIndex", "lastResponseTime")
        )
        for node in self._get("otherNodes") - wanted:
            for table in (match, next_index, heard):
                table.pop(node, None)
        for node in wanted - self._get("otherNodes"):
            match[node] = 0
            next_index[node] = 1
            heard[node] = self._clock()
        self._set("otherNodes", wanted)
        self._may_commit = True

    def set_match(self, peer: str, index: int) -> None:
        """Carry over a promoted observer's match index."""
        self._get("raftMatchIndex")[self._make_node(peer)] = index
        self._may_commit = True

    def installed(self, index: int) -> None:
        """Advance the applied and commit indexes to an installed snapshot."""
        self._set("raftLastApplied", index)
        self._set("raftCommitIndex", max(self.commit_index, index))

    def _on_role_changed(self, old: int, new: int) -> None:
        self.is_leader = new == LEADER
        self._callbacks.role_changed(old, new)

    def _get(self, name: str) -> Any:
        return getattr(self._raft, f"_SyncObj__{name}")

    def _set(self, name: str, value: object) -> None:
        setattr(self._raft, f"_SyncObj__{name}", value)


def _not_ready(node: Any, message: dict[str, Any]) -> None:
    raise AssertionError("the Raft library is not ready to receive")
