"""Group commit: one entry is in flight, and commands that arrive meanwhile share the next.

Entries grow with load and share the cost of an fsync; an idle broker proposes at once. Commands whose latency
does not matter may linger briefly, so that they rarely need an entry of their own.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, Future, TimerHandle
from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeAlias

from tq.broker.backend import ReplyCallback
from tq.broker.engine.codec import pack_entry, unpack_entry
from tq.broker.machine.commands import COMMANDS, Command
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.gated_fields import find_gated_field
from tq.broker.machine.versions import BASE_VERSION, SUPPORTED_VERSION
from tq.broker.metrics.samples import DISK_BOUNDS_NS, Histogram, no_time
from tq.broker.replication.log import ReplicatedLog
from tq.broker.replication.raft import messages
from tq.errors import BrokerUnavailable, OutcomeUnknown, TqError, Unsupported
from tq.messages import Reply

ENTRY_TASKS_MAX = 2_000
"""Tasks per entry, which bounds the time to apply it. A larger submit gets an entry to itself."""
ENTRY_BYTES_MAX = 16 * 1024 * 1024
"""Payload bytes per entry, with the same exception."""
LINGER_SECONDS = 0.025
"""How long after the last proposal a command may linger.

From a hundred entries a second, another command usually arrives sooner. Polled status can lag by this much.
"""
LINGERING_COMMANDS_MAX = 64
"""This many lingering commands are proposed at once."""

Apply = Callable[[int, int, Sequence[Command]], ApplyResult]
_Waiting: TypeAlias = tuple[Command, ReplyCallback, int, int, int]
"""(command, reply callback, tasks touched, payload bytes, new tasks)"""


class Proposer:
    """Batches commands into log entries and routes the machine's replies back."""

    def __init__(
        self,
        loop: AbstractEventLoop,
        log: ReplicatedLog,
        *,
        stamp: Callable[[], int],
        apply: Apply,
        proposed: Callable[[], None],
        act: Callable[[ApplyResult], None],
        on_fatal: Callable[[BaseException], None],
        wait_ms: int,
        version: Callable[[], int] = lambda: BASE_VERSION,
        version_obstacles: Callable[[int], list[str]] = lambda _: [],
        elapsed_ns: Callable[[], int] = no_time,
    ) -> None:
        """Connect the proposer to the log and the applier.

        proposed: called while an entry is being committed, when the loop would otherwise wait.
        act: performs an entry's effects, after its replies.
        wait_ms: an upper bound on lingering; 0 for the default. Other commands never wait.
        version: returns the current cluster version.
        version_obstacles: describes the members that keep the cluster below a version.
        elapsed_ns: a monotonic clock for `commits`.
        """
        self._loop = loop
        self._log = log
        self._stamp = stamp
        self._version = version
        self._version_obstacles = version_obstacles
        self._apply = apply
        self._on_proposed = proposed
        self._on_applied = act
        self._on_fatal = on_fatal
        self._linger_s = min(LINGER_SECONDS, wait_ms / 1000) if wait_ms else LINGER_SECONDS
        self._waiting: deque[_Waiting] = deque()
        self._in_flight: tuple[bytes, int, Sequence[Command], Sequence[ReplyCallback]] | None = None
        self._is_due = False
        self._is_urgent = False
        self._timer: TimerHandle | None = None
        self._proposed_s = 0.0
        self._idle: Future[None] | None = None
        self._is_stopped = False
        self._in_flight_new = 0
        self._largest_output = 0
        self.unapplied_tasks = 0
        """Submitted tasks that are not applied yet. They count towards the queue depth."""
        self._elapsed_ns = elapsed_ns
        self._proposed_ns = 0
        self.commits = Histogram(DISK_BOUNDS_NS)
        """Latency from proposal to commit."""

    def add(
        self,
        command: Command,
        on_reply: ReplyCallback,
        *,
        tasks: int = 1,
        size: int = 0,
        new: int = 0,
        may_linger: bool = False,
    ) -> None:
        """Add a command to the next entry. `on_reply` receives the machine's reply or an error.

        tasks: roughly how many tasks it touches.
        size: its payload bytes.
        new: how many tasks it may create.
        may_linger: it may wait up to LINGER_SECONDS for other commands.
        """
        if self._is_stopped:
            on_reply(
                BrokerUnavailable(
                    "the broker is stopping; try another node or try again", retry_after_ms=1_000
                )
            )
            return
        if self._version() < SUPPORTED_VERSION and (error := self._check_command(command)):
            on_reply(error)
            return
        self._waiting.append((command, on_reply, tasks, size, new))
        if new:
            self.unapplied_tasks += new
        elif size > self._largest_output * tasks:
            self._largest_output = size // tasks
        self._is_urgent = self._is_urgent or not may_linger or len(self._waiting) >= LINGERING_COMMANDS_MAX
        if self._in_flight is None and not self._is_due:
            self._schedule()

    def end_lingering(self) -> None:
        """Propose the lingering commands now, because a client has begun to wait for a task."""
        if self._waiting and not self._is_urgent:
            self._is_urgent = True
            if self._in_flight is None:
                self._schedule()

    def take_largest_output(self) -> int:
        """Return the most bytes per task in a command that creates none, since the last call."""
        size, self._largest_output = self._largest_output, 0
        return size

    def _check_command(self, command: Command) -> Unsupported | None:
        if error := self.check_version(*COMMANDS[type(command)][1:]):
            return error
        gate = find_gated_field(command, self._version())
        return None if gate is None else self.check_version(*gate)

    def check_version(self, required: int, feature: str) -> Unsupported | None:
        """Return the error that keeps a feature out of the log while an older member could fail on it."""
        if self._version() >= required:
            return None
        causes = "; ".join(self._version_obstacles(required)) or "it is about to rise, so try again"
        return Unsupported(
            f"{feature} needs cluster version {required}, but the current version is {self._version()}:"
            f" {causes}"
        )

    def _schedule(self) -> None:
        """Schedule a proposal on an idle log: for the next loop iteration, or after lingering."""
        if self._is_urgent:
            self._is_due = True
            self._loop.call_soon(self._propose)
        elif self._timer is None:
            self._timer = self._loop.call_at(self._proposed_s + self._linger_s, self._propose)

    def _propose(self) -> None:
        self._is_due = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._in_flight is not None or not self._waiting:
            return
        now_ms = self._stamp()
        batch = self._gather()
        while True:
            commands, callbacks, _, _, new = zip(*batch)  # noqa: B905  strict= is slow
            data = pack_entry(now_ms, commands, self._version())
            if len(data) <= messages.ENTRY_BYTES_MAX or len(batch) == 1:
                break
            # `size` counts only payloads. Split the batch so that a small request is not rejected for others'
            # size.
            half = len(batch) // 2
            self._waiting.extendleft(reversed(batch[half:]))
            del batch[half:]
        self._is_urgent = self._is_urgent and bool(self._waiting)
        self._in_flight_new += sum(new)
        self._in_flight = (data, now_ms, commands, callbacks)
        self._proposed_s = self._loop.time()
        self._proposed_ns = self._elapsed_ns()
        future = self._log.propose(data)
        if not future.done():
            future.add_done_callback(self._ended)
            self._on_proposed()
        elif self._waiting:
            # Let the loop write the replies and read its sockets before the next entry.
            future.add_done_callback(self._ended)
        else:
            self._ended(future)

    def _gather(self) -> list[_Waiting]:
        """Take the next entry's commands, at least one."""
        waiting = self._waiting
        batch = [waiting.popleft()]
        budget, bytes_left = ENTRY_TASKS_MAX - batch[0][2], ENTRY_BYTES_MAX - batch[0][3]
        while waiting:
            _, _, tasks, size, _ = waiting[0]
            budget -= tasks
            bytes_left -= size
            if budget < 0 or bytes_left < 0:
                break
            batch.append(waiting.popleft())
        return batch

    def on_commit(self, index: int, data: bytes) -> None:
        """Apply a committed entry, reply and perform its effects. Our own entries need no decoding."""
        in_flight = self._in_flight
        try:
            if in_flight is not None and in_flight[0] is data:
                self.commits.observe(self._elapsed_ns() - self._proposed_ns)
                _, now_ms, commands, callbacks = in_flight
                # The proposal may also have timed out. Clear the callbacks so that they are not called twice.
                self._in_flight = (data, now_ms, commands, ())
                outcome = self._apply(index, now_ms, commands)
                self._clear_unapplied()
                for on_reply, reply in zip(callbacks, outcome.replies, strict=True):
                    on_reply(reply)
            else:
                outcome = self._apply(index, *unpack_entry(data))
            self._on_applied(outcome)
        except Exception as error:  # noqa: BLE001  a node that cannot apply an entry must stop
            self._on_fatal(error)

    def _ended(self, future: Future[int]) -> None:
        assert self._in_flight is not None, "an entry ended that was not in flight"
        callbacks = self._in_flight[3]
        self._in_flight = None
        self._clear_unapplied()
        error = future.exception() if not future.cancelled() else OutcomeUnknown()
        if error is not None:
            refusal = (
                error
                if isinstance(error, TqError)
                else OutcomeUnknown(f"the write may or may not have committed: {error}")
            )
            for on_reply in callbacks:
                on_reply(refusal)
        if self._waiting and self._is_urgent:
            self._propose()
        elif self._waiting:
            self._schedule()
        elif self._idle is not None and not self._idle.done():
            self._idle.set_result(None)

    def _clear_unapplied(self) -> None:
        """Stop counting the in-flight entry's tasks, which have been applied or lost."""
        self.unapplied_tasks -= self._in_flight_new
        self._in_flight_new = 0

    async def drain(self) -> None:
        """Reject new commands and wait for the replies to accepted ones."""
        self._is_stopped = self._is_urgent = True
        if self._in_flight is not None or self._waiting:
            self._idle = self._loop.create_future()
            if self._in_flight is None and not self._is_due:
                self._schedule()
            await self._idle


def ignore_reply(reply: Reply | TqError) -> None:
    """The reply callback for fire-and-forget commands."""
