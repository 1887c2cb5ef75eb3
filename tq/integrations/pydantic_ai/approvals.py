"""An agent's waits for a person, as signals.

A token is `<task id>/<signal>`. If the wait is for tool calls, the signal's name ends with a digest of their
ids, so the sender and the worker can both check an answer before pydantic-ai fails the run over it.
"""

import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

from pydantic import JsonValue, TypeAdapter
from pydantic_ai import DeferredToolRequests, DeferredToolResults, RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering, HandleDeferredToolCalls
from pydantic_ai.durable_exec import ExternalEventError, ExternalEventWaiter

import tq
from tq.integrations.pydantic_ai.runs import digest, next_id, step_name
from tq.integrations.pydantic_ai.tool_calls import tool_call

_TOKEN = re.compile(r"([0-9a-f-]{36})/(answer\.[0-9a-f]{16}(?:\.[0-9a-f]{16})?)")
_RESULTS = TypeAdapter(DeferredToolResults)
_ANY: TypeAdapter[Any] = TypeAdapter(Any)


class _Pending(NamedTuple):
    """An agent's wait for a person's decision on tool calls, just before it begins.

    calls: the digest of their ids.
    """

    wait: str
    turn: int
    calls: str


_PENDING: ContextVar[_Pending | None] = ContextVar("tq_pending_calls", default=None)


def resolve(app: tq.App, token: str, answer: object) -> None:
    """Send an answer to the waiting agent that issued `token`. The size limit is that of a signal.

    If the agent waits for tool calls, pass a `DeferredToolResults` or its JSON form that decides every call
    that the handler received. Otherwise this raises BadRequest, and the agent keeps waiting. Raises
    InvalidStatus if the task has finished.
    """
    task_id, signal, value = _signal(token, answer)
    app.handle(task_id).signal(signal, value)


async def aresolve(app: tq.App, token: str, answer: object) -> None:
    """`resolve` for async code."""
    task_id, signal, value = _signal(token, answer)
    await app.handle(task_id).asignal(signal, value)


@dataclass
class PendingCalls(AbstractCapability[Any]):
    """A capability that tells the approval wait which tool calls are undecided.

    It comes just before the handlers that take a token.
    """

    agent: str
    handlers: Sequence[HandleDeferredToolCalls[Any]]

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="innermost", wraps=self.handlers)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        """Let the calls pass that an earlier run has decided, so that they get their saved outcomes."""
        if not tq.in_task():
            return None
        asked: list[str] = []
        decided = DeferredToolResults()
        for part in requests.approvals:
            with tool_call(self.agent, ctx.run_step, part) as call:
                if await call.hold_for_approval():
                    asked.append(part.tool_call_id)
                else:
                    decided.approvals[part.tool_call_id] = True
        if asked or requests.calls:
            calls = _digest_calls(asked, (part.tool_call_id for part in requests.calls))
            _PENDING.set(_Pending(self.handlers[0].name, ctx.run_step, calls))
        return decided if decided.approvals else None


class SignalWaiter(ExternalEventWaiter):
    def __init__(self, agent: str) -> None:
        self._agent = agent

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[JsonValue]], timeout: timedelta | None
    ) -> JsonValue:
        operation, ending = f"{self._agent}__ask.{name}", ""
        if (pending := _PENDING.get()) is not None and pending.wait == name:
            _PENDING.set(None)
            # A deploy can change which tools ask, so a question is found by its calls, not by its position.
            operation, ending = f"{operation} turn {pending.turn} {pending.calls}", f".{pending.calls}"
        ctx, step = tq.current(), step_name(operation)
        signal = f"answer.{digest(next_id(step)[0])}{ending}"
        answer: JsonValue = await ctx.astep(step, _ask, ask, f"{ctx.task_id}/{signal}")
        if answer is not None:
            return answer
        while True:
            try:
                sent: JsonValue = await ctx.await_signal(signal, timeout)
            except TimeoutError:
                problem = f"no answer to {name!r} arrived within {timeout}"
                raise tq.if_uncaught(ExternalEventError(problem), tq.Fatal(problem)) from None
            try:
                _check(signal, sent)
            except tq.BadRequest:  # it was not sent with `resolve`; the error would show its contents
                text = (
                    f"the signal {signal} does not decide exactly the open calls, so the agent keeps waiting"
                )
                ctx.logger.warning("answer_rejected", text)
            else:
                return sent


async def _ask(ask: Callable[[str], Awaitable[JsonValue]], token: str) -> Any:
    return await ask(token)


def _signal(token: str, answer: object) -> tuple[str, str, JsonValue]:
    if not isinstance(token, str) or (parts := _TOKEN.fullmatch(token)) is None:
        raise tq.BadRequest(f"{token!r:.100} is not a token that an agent handed out in a task")
    try:
        value = _ANY.dump_python(answer, mode="json", by_alias=True)
    except ValueError as error:
        raise tq.BadRequest(f"the answer cannot be converted to JSON: {error!s:.300}") from error
    _check(parts[2], value)
    return parts[1], parts[2], value


def _check(signal: str, answer: JsonValue) -> None:
    if len(parts := signal.split(".")) < 3:  # any answer will do
        return
    form = '{"approvals": {call_id: True or False}, "calls": {call_id: result}}'
    try:
        results = _RESULTS.validate_python(answer)
    except ValueError as error:
        raise tq.BadRequest(f"the answer must have the form {form}: {error!s:.500}") from error
    if _digest_calls(results.approvals, results.calls) != parts[2]:
        raise tq.BadRequest(
            f"the answer must decide exactly the calls that came with this token, as {form}; it has the"
            f" approvals {list(results.approvals)!r:.200} and the calls {list(results.calls)!r:.200}"
        )
    if unknown := {*results.metadata, *results.answered_by} - {*results.approvals, *results.calls}:
        raise tq.BadRequest(f"the answer's metadata or answered_by has unknown calls: {unknown!r:.200}")


def _digest_calls(approvals: Iterable[str], calls: Iterable[str]) -> str:
    return digest(ascii((sorted(set(approvals)), sorted(set(calls)))))
