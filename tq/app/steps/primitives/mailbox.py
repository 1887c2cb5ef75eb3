"""`ctx.receive`, and the answers to its messages.

A message is a signal, and its answer is a step without a result. The step is named after the message's id, so
it is the same step in whichever order branches answer, and whichever wait has received the message. The
broker stores the answer's value apart from the step, so a replay neither loads nor compares it.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from operator import is_
from typing import Any, NamedTuple, Protocol

from tq.app.control import mark_final
from tq.app.message import Message
from tq.app.steps.deadlines import Deadline
from tq.app.steps.deploys.checker import ReplayChecker
from tq.app.steps.deploys.fingerprinting import optional_steps
from tq.app.steps.exchanges import Exchange
from tq.app.steps.keys import Key, answer_name, new_key, refusal
from tq.app.steps.primitives.waits import Accepted, Received, Waits, signal_names
from tq.app.steps.run.operations import Operation
from tq.app.steps.run.replay import Replay
from tq.app.steps.saved.fingerprints import RECEIVES
from tq.app.values.classes import ValueTypes
from tq.app.values.exceptions import safe_text, summary
from tq.app.values.typed import check_hint, with_class_of
from tq.errors import BadRequest, TqError
from tq.messages.answers import REJECTED, REPLIED, NewAnswer
from tq.messages.workflows import DONE, STEP
from tq.model import ids


class Runner(Protocol):
    """The methods of `Steps` that `Mailbox` needs."""

    replay: Replay
    checker: ReplayChecker
    waits: Waits

    def enclosing(self) -> Sequence[Key]: ...

    def perform(self, kind: int, name: str, body: Callable[..., Awaitable[None]], *args: object) -> None: ...

    def aperform(
        self, kind: int, name: str, body: Callable[..., Awaitable[None]], *args: object
    ) -> Awaitable[None]: ...

    async def step(
        self,
        op: Operation,
        function: Callable[..., Any],
        args: Sequence[object],
        kwargs: Mapping[str, object],
    ) -> Any: ...


def reply() -> None:
    """Stand in as the function of a step that replies. A replay tells it from a rejection by its name."""


def reject() -> None:
    """Stand in as the function of a step that rejects a message."""


class Mailbox:
    """Receives and answers the messages of one run."""

    def __init__(self, steps: Runner, types: ValueTypes) -> None:
        self._steps = steps
        self._replay = steps.replay
        self._types = types

    async def receive(
        self, op: Operation, signals: object, timeout: Deadline, closes: bool
    ) -> Message | None:
        self._check_not_in_step("ctx.receive")
        waits = self._steps.waits
        last = waits.last_received
        if (
            last is not None
            and type(signals) is dict
            and last.closes is closes
            and _are_same(last.hints, signals)
        ):
            accepted = last
        else:
            accepted = Accepted(
                _hints_of(op.key, signals), is_select=True, is_receive=True, closes=bool(closes)
            )
            waits.last_received = accepted
        if (received := await waits.next_signal(op, accepted, timeout)) is None:
            return None
        signal_id = received.step.signal_id or bytes(ids.ID_BYTES)  # a history file may lack it
        return Message(ids.to_text(signal_id), received.name, received.value, _Answerer(self, received))

    def _check_not_in_step(self, call: str) -> None:
        """Refuse a call inside a step.

        A replay skips a step's function, and so would miss a message or an answer in it.
        """
        if enclosing := self._steps.enclosing():
            raise mark_final(BadRequest(f"{enclosing[-1]} calls {call}; call it outside steps"))

    def answer(self, received: Received, value: object, is_rejection: bool) -> None:
        if name := self._step_name(received, is_rejection):
            self._steps.perform(STEP, name, self._answer, received, value, is_rejection)

    async def aanswer(self, received: Received, value: object, is_rejection: bool) -> None:
        if name := self._step_name(received, is_rejection):
            await self._steps.aperform(STEP, name, self._answer, received, value, is_rejection)

    def _step_name(self, received: Received, is_rejection: bool) -> str:
        """Return the name of the step that saves a message's answer, or "" if no caller waits for one."""
        self._check_not_in_step("message.reject" if is_rejection else "message.reply")
        return answer_name(received.step) if received.step.is_asked else ""

    async def _answer(self, op: Operation, received: Received, value: object, is_rejection: bool) -> None:
        steps, function = self._steps, reject if is_rejection else reply
        self._replay.answers.add(op.key)
        saved = self._replay.saved.get(op.key)
        if saved is None or saved.state != DONE:
            op.answer = self._prepare(op.key, received, value, is_rejection)
        elif saved.function != function.__name__:
            steps.checker.check_reply(op.key, received.name, is_rejection=is_rejection)
            function = reply if is_rejection else reject  # the saved answer stands
        # If a `select` of earlier code has gone on from the message, its answer is late, and no mismatch.
        was_selected = not self._replay.fingerprint(new_key(received.step[:3])).flags & RECEIVES
        if was_selected and steps.checker.has_unreplayed_steps:
            with optional_steps():
                await steps.step(op, function, (), {})
        else:
            await steps.step(op, function, (), {})
        if op.saved_error:
            self._replay.warn(
                "answer_ignored",
                f"the message {received.name!r} already has an answer, so its caller does not get this one",
            )

    def _prepare(
        self, key: Key, received: Received, value: object, is_rejection: bool
    ) -> partial[Exchange[NewAnswer]]:
        """Serialize an answer before its step begins, so that the code can give another if this fails."""
        values, answer = self._replay.values, NewAnswer(received.step.signal_id or b"", REPLIED)
        if is_rejection:
            value, answer = summary(safe_text(value)), answer._replace(state=REJECTED)
            if values.encryption is None:
                return partial(self._completing, key, answer._replace(reason=value), b"")
        try:
            plain, stored = values.pack(value, with_class_of(value, self._types), "the answer")
        except TqError as error:
            raise mark_final(type(error)(f"the reply to {received.name!r}: {error.text}")) from error
        return partial(self._completing, key, answer._replace(value=stored), b"" if stored else plain)

    def _completing(self, key: Key, answer: NewAnswer, large_value: bytes) -> Exchange[NewAnswer]:
        if not large_value:
            return answer
        return answer._replace(value=(yield from self._replay.values.upload(key, large_value)))


class _Answerer(NamedTuple):
    mailbox: Mailbox
    received: Received

    def answer(self, value: object, *, is_rejection: bool) -> None:
        self.mailbox.answer(self.received, value, is_rejection)

    async def aanswer(self, value: object, *, is_rejection: bool) -> None:
        await self.mailbox.aanswer(self.received, value, is_rejection)


def _are_same(hints: Mapping[str, object], others: Mapping[str, object]) -> bool:
    """Whether two mappings have the same names and the identical type objects.

    Equality is not enough: `int | str` equals `str | int`, but converts values in another order.
    """
    return [*hints] == [*others] and all(map(is_, hints.values(), others.values()))


def _hints_of(key: Key, signals: object) -> dict[str, object]:
    """Return the type of each name that `ctx.receive` waits for. Raises BadRequest."""
    names = signal_names(key, signals, "receive")
    if not isinstance(signals, Mapping):
        return dict.fromkeys(names, Any)
    try:
        return {name: check_hint(signals[name]) for name in names}
    except BadRequest as error:
        raise refusal(key, error) from None
