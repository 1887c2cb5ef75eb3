"""Limits the number of running tasks to those whose results the disk can still take. Leader only."""

import math
from collections.abc import Callable
from typing import Protocol

from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.engine.limits.usage import ClusterUsage
from tq.broker.machine.commands import NO_LEASE_LIMIT, LimitLeases
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.state import MachineState
from tq.broker.machine.wait_reason import describe_lease_limit
from tq.errors import TqError
from tq.messages import Reply
from tq.model.task import IN_PROGRESS, PENDING

FIRST_RESULT_BYTES = 1024 * 1024
"""The size that a new leader expects of a result, until it has seen some."""
RESULT_BYTES_MIN = 16 * 1024
DECAY = 0.99
"""The factor by which the expected result size falls with each finished task. A larger result raises it."""
LEASES_MAX = 16_384
"""The number of results that must fit on the disk for leases to have no limit."""


class DiskSpace(Protocol):
    def refuse_new_data(self) -> TqError | None:
        """Return a retryable error if free space is below the reserve."""
        ...

    def result_room_bytes(self) -> int | None:
        """The total size of the results that tasks started from now on may have, or None for no limit."""
        ...


class LeaseLimiter(Component):
    def __init__(
        self,
        state: MachineState,
        proposer: Proposer,
        disk: Callable[[], DiskSpace | None],
        cluster: ClusterUsage,
    ) -> None:
        self._cluster = cluster
        self._state = state
        self._proposer = proposer
        self._disk = disk
        self._result_bytes: float = FIRST_RESULT_BYTES
        self._is_leader = self._is_proposing = False

    @property
    def limit(self) -> float:
        return math.inf if self._state.lease_limit == NO_LEASE_LIMIT else self._state.lease_limit

    def on_elected(self) -> None:
        self._is_leader, self._result_bytes = True, FIRST_RESULT_BYTES
        self.sweep()

    def on_step_down(self) -> None:
        self._is_leader = False

    def on_applied(self, outcome: ApplyResult) -> None:
        """Lower the limit on running tasks if the disk needs that.

        Only a sweep raises it, to keep it steady.
        """
        if self._is_leader:
            decayed = self._result_bytes * DECAY ** len(outcome.ended)
            self._result_bytes = max(decayed, self._proposer.take_largest_output(), RESULT_BYTES_MIN)
            if (limit := self._wanted_limit()) < self._state.lease_limit:
                self._propose(limit)

    def sweep(self) -> None:
        if (limit := self._wanted_limit()) != self._state.lease_limit:
            self._propose(limit)

    def problems(self) -> tuple[str, ...]:
        totals = self._state.totals
        is_holding = totals[PENDING] and totals[IN_PROGRESS] >= self._state.lease_limit
        return (describe_lease_limit(self._state),) if is_holding else ()

    def _wanted_limit(self) -> int:
        """Return the limit on leases that the disk needs. It is a power of two, so it changes rarely."""
        disk = self._disk()
        room_bytes = None if disk is None else disk.result_room_bytes()
        if room_bytes is None:
            return NO_LEASE_LIMIT
        # The namespaces that run tasks share the room equally.
        leases = int(room_bytes / self._result_bytes / (self._cluster.namespaces_with_workers or 1))
        if leases >= LEASES_MAX:
            return NO_LEASE_LIMIT
        # Only finished tasks lower the expected size, so one may run while there is any room.
        return 1 << max(0, leases.bit_length() - 1) if room_bytes else 0

    def _propose(self, limit: int) -> None:
        if not self._is_proposing:
            self._is_proposing = True
            self._proposer.add(LimitLeases(limit), self._on_reply)

    def _on_reply(self, reply: Reply | TqError) -> None:
        self._is_proposing = False
