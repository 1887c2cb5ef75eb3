"""Sleeps and signals."""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

from tq import ids
from tq.app.control import mark_final
from tq.app.encryption import MissingKey
from tq.app.handle import Handle, check_handle
from tq.app.running import RunningTask
from tq.app.serialization import is_msgpack
from tq.app.steps import deadlines
from tq.app.steps.deadlines import NO_TIMEOUT, Deadline
from tq.app.steps.exceptions import summary
from tq.app.steps.exchanges import Exchange, StepApp, request, waiting_for
from tq.app.steps.history import History, unreadable
from tq.app.steps.keys import Key, refusal
from tq.app.typed_values import unpacker_for
from tq.errors import BadRequest, Unsupported
from tq.messages.workflows import (
    DONE,
    SIGNAL,
    SLEEP,
    TIMED_OUT,
    WAITING,
    AwaitStep,
    SaveStep,
    Signal,
    Step,
)
from tq.task import NAME_CHARS_MAX

DECODE_DELAYS_MS = (1_000, 2_000, 4_000, 8_000, *(15_000,) * 19)
"""A signal that does not fit this worker's classes is tried again after each, in case of a deploy."""
DECODE_RETRIES_MIN = 4
"""The retries that are made even if other signals are waiting or the deadline has passed."""


class Waits:
    def __init__(self, context: RunningTask, app: StepApp, history: History) -> None:
        self._context = context
        self._app = app
        self._history = history
        self._received: set[Key] = set()

    def sleep(self, key: Key, until: Deadline) -> Exchange[None]:
        yield from self._outcome(key, until)

    def signal(self, key: Key, timeout: Deadline, hint: object) -> Exchange[Any]:
        """Return the next signal that can be decoded. Each that cannot uses up one occurrence of the name."""
        deadline, unpack = timeout, unpacker_for(hint)
        while True:
            step = yield from self._outcome(key, deadline)
            self._history.skip_inside(key)
            if step.state == TIMED_OUT:
                when = deadlines.describe(timeout)
                raise mark_final(TimeoutError(f"the signal {key.name!r} did not arrive {when}"))
            self._received.add(key)
            if step.state == DONE:
                try:
                    return self._history.decode(key, step.value or b"", self._app.value_types, unpack)
                except MissingKey as error:  # the signal is valid, so it must not be skipped
                    raise unreadable(key, error) from None
                except BadRequest as error:
                    yield from self._reject(key, step, error)
            if step.due_ms:
                deadline = (step.due_ms - self._context.clock.now_ms()) / 1000
            key = self._history.number(SIGNAL, key.name)

    def forward(self, key: Key, successor: Handle[Any] | str) -> Exchange[None]:
        """Refuse further signals, and send on those that this run has not received.

        Every run does all of it again: a signal's id is derived from its step, so the successor gets it once.
        """
        try:
            check_handle(self._app, successor, "the successor")
        except BadRequest as error:
            raise refusal(key, error) from None
        successor_id: Any = getattr(successor, "id", successor)
        target_id, own_id = ids.from_text(successor_id), self._context.delivery.task_id
        if target_id == own_id:
            raise mark_final(BadRequest("a task cannot forward its signals to itself"))
        self._history.reach(key)
        yield request(SaveStep(self._history.ref(key), closes_signals=True))
        signals = [
            (each, step)
            for each, step in (yield from self._history.read()).items()
            if each.kind == SIGNAL
            and each not in self._received
            and (step.state == DONE or not step.is_awaited)
        ]
        for each, _ in sorted(signals, key=lambda pair: pair[1].ended_ms):
            self._history.reach(each)
            step = yield request(AwaitStep(self._history.ref(each), SIGNAL))  # marks it as read
            origin = own_id + repr((*each, step.ended_ms)).encode()
            signal_id = blake2b(origin, digest_size=ids.ID_BYTES).digest()
            signal = Signal(target_id, each.name, signal_id, step.value or b"", is_forwarded=True)
            # The successor may have filled up and moved on to a successor of its own.
            while (target_id := (yield request(signal)).task_id) != signal.task_id:
                signal = signal._replace(task_id=target_id)
        yield request(SaveStep(self._history.ref(key), successor_id=target_id))
        self._history.unread_signals = 0

    def _outcome(self, key: Key, deadline: Deadline) -> Exchange[Step]:
        """A wait that has begun keeps its deadline, so the argument counts only the first time."""
        step = self._history.reach(key)
        if step is None or step.state == WAITING:
            is_new = step is None or not step.is_awaited
            timeout_ms = deadlines.timeout_ms(key, deadline, self._context.clock) if is_new else NO_TIMEOUT
            step = yield request(AwaitStep(self._history.ref(key), key.kind, timeout_ms))
            self._history.unread_signals = step.unread_signals
            if is_new:
                self._context.mark_progress()
        if step.state == WAITING:
            raise waiting_for(key)
        return step

    def _reject(self, key: Key, step: Step, error: BadRequest) -> Exchange[None]:
        is_junk = not is_msgpack(step.value or b"")
        if not is_junk:
            if self._was_used(key, step):
                raise unreadable(key, error)
            yield from self._wait_for_newer_worker(key, step, error)
        reason = "its value is not msgpack" if is_junk else summary(error.text)
        try:
            yield request(AwaitStep(self._history.ref(key), SIGNAL, rejection=reason))
        except Unsupported:
            if not is_junk:  # without a saved rejection, a newer worker would take another branch
                raise unreadable(key, error) from None
        self._history.warn("signal_rejected", f"{key} is ignored, and the task waits for the next: {reason}")

    def _was_used(self, key: Key, signal: Step) -> bool:
        """Whether an earlier run, with other code, went on from this signal."""
        later = (each for each in self._history.unreached() if each.name != _pause_name(key))
        return any(self._history.saved[each].created_ms >= signal.ended_ms for each in later)

    def _wait_for_newer_worker(self, key: Key, step: Step, error: BadRequest) -> Exchange[None]:
        """Sleep between tries. Unlike failed attempts, sleeps cannot use up the task's retries."""
        for tries, delay_ms in enumerate(DECODE_DELAYS_MS):
            pause = Key(SLEEP, _pause_name(key), tries + 1)
            if pause not in self._history.saved:
                is_overdue = 0 < step.due_ms <= self._context.clock.now_ms()
                if tries >= DECODE_RETRIES_MIN and (is_overdue or self._history.unread_signals):
                    return
                if not tries:
                    self._history.warn("signal_not_decoded", f"{key} will be tried again: {error.text}")
            yield from self._outcome(pause, delay_ms / 1000)


def _pause_name(signal: Key) -> str:
    return f"{signal.scope}decode again"[:NAME_CHARS_MAX]
