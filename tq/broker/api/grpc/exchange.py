"""A call that is one verb, there and back, in callbacks: the way of most calls, and of all that come by the thousand.

A task, two futures and their turns of the loop are a third of what a submit costs here, and a good part of how long a
single one takes. What waits or streams is a coroutine (`calls`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

from google.protobuf.message import Message

from tq.broker.access import Principal, denial
from tq.broker.api.grpc.call import Call, Prompt
from tq.broker.api.grpc.calls import Calls, M, parse
from tq.broker.api.unknown_submit import with_task_ids
from tq.broker.service import Caller
from tq.errors import TqError
from tq.verbs import Reply, Request


class Errand(NamedTuple):
    """What takes more than one verb, or one of another peer. begin: gets the caller, and tells once how it ended, at once
    or later; it must not raise."""

    begin: Callable[[Caller, Callable[[Any], None]], None]


R = TypeVar("R", bound="Request | Errand")

Known: TypeAlias = "R | Message"
Late: TypeAlias = "Known[R] | TqError"
"""An error that a task raised would hold the task and the call until they are collected."""
Asked: TypeAlias = "Known[R] | asyncio.Future[Late[R]]"
Ask: TypeAlias = "Callable[[M, Mapping[str, str]], Asked[R]]"
Tell: TypeAlias = "Callable[[R, Any], Message]"
Excuse: TypeAlias = Callable[[TqError], "Message | TqError | None"]


def exchange(
    calls: Calls,
    kind: type[M],
    ask: Ask[M, R],
    tell: Tell[R],
    *,
    needs: type[Request] | None = None,
    excuse: Excuse | None = None,
) -> Prompt:
    """The handler.

    ask: from the message and the call's metadata to the verb or errand, or to the answer if that is known already; raises
    TqError. A future of one of these, the error too, when it takes long. tell: from the verb and its reply to the answer.
    needs: a verb that the caller may send, or the call is refused before `ask`. excuse: what is told of a failure of the verb:
    an answer, status OK, or another error; None: as it is.
    """

    def begin(call: Call, data: bytes) -> None:
        _Exchange(calls, call, len(data), ask, tell, needs, excuse).begin(kind, data)

    return Prompt(begin)


class _Exchange(Generic[M, R]):
    """One call."""

    __slots__ = ("_ask", "_call", "_calls", "_excuse", "_needs", "_size", "_tell", "_verb")

    def __init__(
        self,
        calls: Calls,
        call: Call,
        size: int,
        ask: Ask[M, R],
        tell: Tell[R],
        needs: type[Request] | None,
        excuse: Excuse | None,
    ) -> None:
        self._calls, self._call, self._size = calls, call, size
        self._ask, self._tell, self._needs, self._excuse = ask, tell, needs, excuse
        self._verb: R

    def begin(self, kind: type[M], data: bytes) -> None:
        self._calls.take(self._size)
        try:
            self._calls.check_room()
        except TqError as error:
            self._refuse(error)
            return
        caller = self._call.caller
        assert caller is not None, "nobody is asked for a request before it is known who they are"
        self._go_on(caller, partial(self._read, kind, data, caller.principal))

    def _read(self, kind: type[M], data: bytes, who: Principal) -> Asked[R]:
        if self._needs is not None and self._needs not in who.verbs:
            raise denial(who, self._needs)
        return self._ask(parse(kind, data), self._call.headers)

    def _go_on(self, caller: Caller, asked: Callable[[], Asked[R] | TqError]) -> None:
        """Do what was asked for, once that is known."""
        try:
            verb = asked()
        except TqError as error:
            self._refuse(self._calls.charged(caller, error))
            return
        except Exception as error:  # noqa: BLE001  the top of a call
            self._confess(error)
            return
        if isinstance(verb, TqError):
            self._refuse(self._calls.charged(caller, verb))
            return
        if isinstance(verb, Message):
            self._answer(verb)
            return
        if isinstance(verb, asyncio.Future):
            verb.add_done_callback(
                lambda done: None if done.cancelled() else self._go_on(caller, done.result)
            )
            return
        self._verb = verb
        if isinstance(verb, Errand):
            verb.begin(caller, self._replied)
        else:
            self._calls.service.handle(caller, verb, self._replied)

    def _replied(self, reply: Reply | Exception) -> None:
        """Called by the engine, which takes what is raised for its own defect."""
        try:
            if not isinstance(reply, Exception):
                self._answer(self._tell(self._verb, reply))
                return
            if not isinstance(reply, TqError):
                self._confess(reply)
                return
            told = self._excuse(reply) if self._excuse is not None else None
            if isinstance(told, Message):
                self._answer(told)
            else:
                self._refuse(with_task_ids(told or reply, self._verb))
        except Exception as error:  # noqa: BLE001  the top of a call
            self._confess(error)

    def _answer(self, message: Message) -> None:
        data = message.SerializeToString()
        self._calls.give_back(self._size)
        self._call.answer(data)

    def _refuse(self, error: TqError) -> None:
        self._calls.give_back(self._size)
        self._calls.refuse(self._call, error)

    def _confess(self, error: Exception) -> None:
        self._calls.give_back(self._size)
        self._calls.confess(self._call, error)
