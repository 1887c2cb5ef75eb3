"""Every private name of pysyncobj that is overridden, read or set, and why. Nobody else may touch one.

`reliability` numbers (O1 and so on) are those of the audit; DESIGN.md tells them. Python finds an override named
`_SyncObj__x` because the library calls itself through `self`.

What is left to the library: terms and votes, the three roles, who is leader, what is committed, the order of applying.
What it no longer does: read or write messages, send entries, keep or load dumps, parse commands, know who may join.

pysyncobj, pinned, checked, and cut off from clock, chance, network, disk and pickle.

Each node gets the library's main module as a module of its own, made from the very bytes whose hash was checked, and
with these of its names bound to something else: the clock, the source of chance, the journal, the serializer, the
poller and pickle. So nodes of one process do not share a clock, nothing of the imported package is changed, and a
path that would unpickle, write a dump or open a socket ends in an error.

The journal as the Raft library sees it: a list whose first item is the entry below the first one held.

The library never sees entries' data and never changes entries, but for the one it adds when it becomes leader; its
items are (data, index, term) with the data left out. Term and vote pass through to the journal.
"""

from __future__ import annotations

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
"""SHA-256 of the files whose code runs here, as audited. A newer release is read and simulated before this changes."""
NEVER = 2.0**60
"""Seconds and entries that do not come: what the library would do by itself then, it never does."""


def load_library(clock: Monotonic, chance: Rng, log: object) -> Any:
    """The library's main module, for one node. Raises Unsupported when it is not the audited one.

    log: what the library shall use as its journal.
    """
    directory = _directory()
    library = ModuleType("pysyncobj.syncobj")
    library.__package__ = "pysyncobj"
    library.__file__ = str(directory / "syncobj.py")
    exec(_code(directory), library.__dict__)
    names: dict[str, object] = {
        "monotonicTime": clock,
        "random": SimpleNamespace(random=chance),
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
    raise AssertionError("the Raft library took a path that is closed: pickle, a dump or a sleep")


NO_OP = b""
"""What a new leader's first entry holds. Nobody may propose it."""
Item = tuple[bytes, int, int]


class LogView:
    """Serves what `pysyncobj.journal.Journal` would, as far as the hardened library asks."""

    def __init__(self, journal: RaftJournal) -> None:
        self._journal = journal
        self.is_dirty = False
        """Whether anything was changed that an answer may hang on. The commit index alone is not: a node that
        forgets it learns it again."""
        self.has_new_term = False
        """Whether term or vote were changed and are not on the disk yet."""

    def __len__(self) -> int:
        """At least 1: the library would otherwise begin the log with an entry of its own."""
        return self._journal.last.index - self._journal.base.index + 1

    def __getitem__(self, place: int) -> Item:
        """The first (0) or the last (-1)."""
        link = (self._journal.base, self._journal.last)[place]
        return NO_OP, link.index, link.term

    def slice(self, start: int, count: int) -> list[Item]:
        """At most `count` entries from index `start` on; empty when `start` is not held."""
        journal = self._journal
        if start < journal.base.index:
            return []
        stop = min(start + count, journal.last.index + 1)
        return [(NO_OP, index, journal.entry_id(index).term) for index in range(start, stop)]

    def add(self, command: bytes, index: int, term: int) -> None:
        """The library adds one entry: a new leader's first."""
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
        """The library's own journal would write its commit index now."""


FOLLOWER, CANDIDATE, LEADER = 0, 1, 2
"""The library's numbers of the roles."""
APPLY_ENTRIES_MAX = 256
"""Entries applied in one tick; the rest follow in the next, so that neither heartbeats nor the loop wait."""


class LibraryCallbacks(Protocol):
    """What the overrides ask of the core."""

    may_stand: bool
    """Whether the node may stand for election in this tick: a pre-vote was won, or the leader hands over."""

    def apply(self) -> None:
        """The entry behind the one applied last is committed: apply it."""
        ...

    def library_sends(self, peer: str, message: dict[str, Any]) -> None: ...

    def role_changed(self, old: int, new: int) -> None: ...


class SyncObjOverrides:
    """Mixed in before the library's class."""

    seam: LibraryCallbacks
    view: LogView

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:  # noqa: N802
        """O1. The library unpickles commands, and an error in one stops heartbeats for ever (E1) or skips a count
        (E2). Here the core applies by index; whatever escapes it ends the process."""
        self.seam.apply()

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:  # noqa: N802, N803
        """O2. It swallows every error and then reports success (A7, C3, C5). Snapshots are the core's."""
        raise AssertionError("the Raft library wanted to load a dump")

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        """O3. The gate before standing for election: without it every stall of a follower deposes a leader (B1)."""
        return self.seam.may_stand

    def _SyncObj__parseChangeClusterRequest(self, command: bytes) -> None:  # noqa: N802
        """O4, O5, O6. It unpickles, forgets the configuration on restart (D2) and admits two changes at once (D1).
        Configurations are the core's: see `membership`."""
        return

    def _SyncObj__getEntries(  # noqa: N802
        self,
        fromIDx: int | None,  # noqa: N803
        count: int | None = None,
        maxSizeBytes: int | None = None,  # noqa: N803
    ) -> list[Item]:
        """O7. It copies list slices of any length; here they are bounded, and come without data."""
        if fromIDx is None:
            return []
        return self.view.slice(fromIDx, min(count or APPLY_ENTRIES_MAX, APPLY_ENTRIES_MAX))

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        """O9. Its loop pushes the whole log and whole dumps without waiting for answers, and sends empty messages as
        fast as it can while a dump is made (2.G, A2, A8, A12, A13). `sending` does it, at the end of each step."""


class _Transport:
    """What the library takes for its transport: it sends through the seam and receives from `Raft.deliver`."""

    ready = True

    def __init__(self, seam: LibraryCallbacks) -> None:
        self._seam = seam
        self.receive: Callable[[Any, dict[str, Any]], None] = _nobody

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        self._seam.library_sends(node.id, message)
        return True

    def setOnMessageReceivedCallback(self, receive: Callable[[Any, dict[str, Any]], None]) -> None:  # noqa: N802
        self.receive = receive

    def _ignore(self, *_: object) -> None:
        """Connections, read-only nodes and admin commands are not the library's."""

    setOnNodeConnectedCallback = setOnNodeDisconnectedCallback = _ignore  # noqa: N815
    setOnReadonlyNodeConnectedCallback = setOnReadonlyNodeDisconnectedCallback = _ignore  # noqa: N815
    setOnUtilityMessageCallback = _ignore  # noqa: N815


class SyncObjAdapter:
    """One node's library object behind words of our own. What is said of `voters` never includes this node."""

    def __init__(
        self,
        node_id: str,
        voters: Iterable[str],
        view: LogView,
        seam: LibraryCallbacks,
        *,
        clock: Monotonic,
        chance: Rng,
        times: RaftTimeouts,
        applied: int,
    ) -> None:
        """applied: the entry at which the state stands; it is committed, and on this node's disk."""
        library = load_library(clock, chance, view)
        self._clock = clock
        self._make_node = library.Node
        self._transport = _Transport(seam)
        configuration = library.SyncObjConf(
            autoTick=False,
            useFork=False,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            raftMinTimeout=times.election_min,
            raftMaxTimeout=times.election_max,
            leaderFallbackTimeout=times.election_max,
            # Of connections that it does not have here; it only insists that this one is not shorter.
            connectionTimeout=times.election_max,
            appendEntriesPeriod=times.heartbeat,
            logCompactionMinEntries=NEVER,
            logCompactionMinTime=NEVER,
            onStateChanged=seam.role_changed,
        )
        kind: Any = type("HardenedSyncObj", (SyncObjOverrides, library.SyncObj), {})
        self._raft = kind.__new__(kind)
        self._raft.seam = seam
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
    def is_leader(self) -> bool:
        return self._raft._SyncObj__raftState == LEADER  # type: ignore[no-any-return]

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
        """When a silent leader is given up."""
        return self._raft._SyncObj__raftElectionDeadline  # type: ignore[no-any-return]

    @deadline.setter
    def deadline(self, at: float) -> None:
        self._set("raftElectionDeadline", at)

    def fresh_timeout(self) -> float:
        """Seconds, drawn anew."""
        return self._raft._SyncObj__generateRaftTimeout()  # type: ignore[no-any-return]

    def tick(self) -> None:
        self._raft.doTick(0.0)

    def deliver(self, peer: str, message: dict[str, Any]) -> None:
        self._transport.receive(self._make_node(peer), message)

    def set_voters(self, voters: Iterable[str]) -> None:
        """O6. The others that count from here on. A leader's new peers start with nothing matched (D3: and never
        from a dump, whose configuration is that of another moment)."""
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

    def set_match(self, peer: str, index: int) -> None:
        """What a new voter is known to hold from its time as an observer."""
        self._get("raftMatchIndex")[self._make_node(peer)] = index

    def installed(self, index: int) -> None:
        """The state is now that after entry `index`, and the log goes on behind it."""
        self._set("raftLastApplied", index)
        self._set("raftCommitIndex", max(self.commit_index, index))

    def _get(self, name: str) -> Any:
        return getattr(self._raft, f"_SyncObj__{name}")

    def _set(self, name: str, value: object) -> None:
        setattr(self._raft, f"_SyncObj__{name}", value)


def _nobody(node: Any, message: dict[str, Any]) -> None:
    raise AssertionError("the Raft library is not ready to receive")
