"""Raises the cluster version, and records the state digests that cluster members compare."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import blake2b

import msgpack

from tq.broker.awaiting import awaited
from tq.broker.engine.commit.applier import Applier
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.machine.commands import RaiseVersion
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.state import MachineState
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.errors import TqError
from tq.messages import Reply
from tq.messages.alerts import OLD_VERSION
from tq.telemetry.logs import get_logger

DIGEST_INTERVAL_MS = 1_000
DIGESTS_MAX = 64
SAMPLED_QUEUE_TYPES = 32
SAMPLED_SESSIONS = 8

_log = get_logger("broker")


class VersionManager(Component):
    """The engine's side of version negotiation and divergence detection.

    supported: the highest version this release can apply.
    allowed: the highest version this node agrees to raise the cluster to.
    """

    def __init__(
        self,
        applier: Applier,
        proposer: Proposer,
        *,
        limit: int,
        node_id: str,
        peers: Callable[[], Mapping[str, tuple[int, int] | None]],
    ) -> None:
        """Create the manager.

        limit: the operator's cap on the version; 0 for none.
        peers: see `ClusterStatus`.
        """
        self._node_id = node_id
        self._peers = peers
        self.supported = SUPPORTED_VERSION
        self.allowed = min(limit or SUPPORTED_VERSION, SUPPORTED_VERSION)
        self._state = applier.default.machine.state
        self._named = applier.named
        self._proposer = proposer
        self._is_raising = False
        self._digests: dict[int, bytes] = {}
        self._interval = 0
        self._polled_index = 0

    @property
    def current(self) -> int:
        """The version as of the last applied entry."""
        return self._state.version

    async def start(self, *, is_standalone: bool) -> None:
        """Begin to manage the cluster version.

        Call after replay. A standalone node has no peers to wait for and raises the version here.
        """
        if self.allowed < self.current:
            _log.warning(
                "cluster_version_above_limit",
                f"max_cluster_version is {self.allowed}, but the data is already at cluster version"
                f" {self.current}, which cannot be lowered; to roll back, restore an earlier backup",
            )
        elif is_standalone and self.allowed > self.current:
            await awaited(partial(self._proposer.add, RaiseVersion(self.allowed)))

    def find_obstacles(self, version: int) -> list[str]:
        """Describe each member that keeps the cluster below `version`, and what to do about it."""
        members = {self._node_id: (self.supported, self.allowed), **self._peers()}
        found = (_describe_obstacle(node, members[node], version) for node in sorted(members))
        return [text for text in found if text]

    def problems(self) -> tuple[str, ...]:
        """For health reports: why the features of this release are not all available."""
        obstacles = self.find_obstacles(self.supported) if self.current < self.supported else []
        return tuple(f"{OLD_VERSION} {self.current}, not {self.supported}: {each}" for each in obstacles)

    def raise_to(self, version: int) -> None:
        """Propose raising the cluster version to FLOOR_VERSION, or to one that every member allows.

        Leader only; repeat until `current` reaches it.
        """
        if self.current < version <= self.allowed and not self._is_raising:
            self._is_raising = True
            self._proposer.add(RaiseVersion(version), self._on_raise_reply)

    def _on_raise_reply(self, reply: Reply | TqError) -> None:
        self._is_raising = False

    def digests(self) -> Mapping[int, bytes]:
        """Return the most recent state digests by log index, oldest first."""
        return self._digests

    def on_applied(self, outcome: ApplyResult) -> None:
        """Record a digest at the first entry of each interval of log time, the same entry on every node."""
        interval = self._state.clock_ms // DIGEST_INTERVAL_MS
        if interval != self._interval:
            self._interval = interval
            self._record_digest()

    def digest_if_idle(self) -> None:
        """Record a digest if nothing was applied since the last call, to cover the last entries."""
        index = self._state.index
        if index == self._polled_index and index not in self._digests:
            self._record_digest()
        self._polled_index = index

    def _record_digest(self) -> None:
        self._digests[self._state.index] = sampled_digest(
            self._state, [self._named[number].machine.state for number in sorted(self._named)]
        )
        if len(self._digests) > DIGESTS_MAX:
            del self._digests[next(iter(self._digests))]


def _describe_obstacle(node: str, versions: tuple[int, int] | None, wanted: int) -> str:
    if versions is None:
        return f"{node} is unreachable, and the version rises only while every member is up"
    supported, allowed = versions
    if supported < wanted:
        return f"{node} runs an older release that supports up to version {supported}, so upgrade it"
    if allowed < wanted:
        return f"{node} has max_cluster_version set to {allowed}, so restart it without that setting"
    return ""


def sampled_digest(state: MachineState, named: Sequence[MachineState] = ()) -> bytes:
    """Hash the global counters and a sample of the state. The cost does not depend on the backlog.

    Different releases compare these digests, so what is hashed may change only with the cluster version.

    named: the states of the other namespaces. Each digest has the counters of all, and a sample of one.
    """
    parts = [*_digest_parts(state), *((each.record(), each.totals) for each in named)]
    for each in _sample(named, 1, state.index):
        parts += _digest_parts(each)
    return blake2b(msgpack.packb(parts), digest_size=16).digest()


def _digest_parts(state: MachineState) -> Iterator[object]:
    yield state.record(), state.totals, state.tiers, sorted(state.meter.items())
    tables = state.queue_types, state.sessions, state.unique, state.pauses, state.dependents
    yield tuple([len(table) for table in tables])
    for number in _sample(range(1, state.last_queue_type + 1), SAMPLED_QUEUE_TYPES, state.index):
        queue_type = state.queue_types_by_number.get(number)
        if queue_type is None:
            continue
        yield queue_type.queue, queue_type.task_type, queue_type.queue in state.pauses, queue_type.counts
        yield queue_type.peek().record() if queue_type.mask else None
    # Sorted, because a restored node holds its sessions and leases in a different order.
    for session_id in _sample(sorted(state.sessions), SAMPLED_SESSIONS, state.index):
        session = state.sessions[session_id]
        yield session_id, session.record(), len(session.held)
        yield state.live_tasks[min(session.held)].record() if session.held else None


def _sample[Item](items: Sequence[Item], count: int, index: int) -> list[Item]:
    """Return up to `count` consecutive items, from a start that rotates with the log index."""
    return [items[(index * count + offset) % len(items)] for offset in range(min(count, len(items)))]
