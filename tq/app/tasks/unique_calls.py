"""Signals and asks the task that holds the unique key of a signature."""

from abc import ABC, abstractmethod
from typing import (
    Any,
    Generic,
    TypeVar,
    overload,
)

from tq.app.sending.asking import Question, SignalValue, check_not_own
from tq.app.sending.connection import AppConnection
from tq.app.sending.handle import Handle
from tq.app.sending.plain_sends import note_signal
from tq.app.sending.start_or_signal import StartOrSignal
from tq.app.values.classes import ValueTypes
from tq.errors import TaskNotFound
from tq.messages.answers import Answer
from tq.model.parsing import Duration

T = TypeVar("T")
R_co = TypeVar("R_co", covariant=True)


class UniqueCall(ABC, Generic[R_co]):
    """The methods of `Signature` that signal or ask the task which holds its unique key."""

    __slots__ = ()

    def signal(
        self,
        name: str,
        value: object = None,
        timeout: Duration | None = "30s",
        *,
        key: str | None = None,
        start: bool = False,
    ) -> Handle[R_co]:
        """Signal the task that holds this call's unique key, and return its handle.

        If that task has closed, this waits for it to end, and then looks for the key's next holder.
        key: as for `Handle.signal`. A task that this call starts knows no key of an earlier task.
        start: send this call first if no task holds the key. Otherwise that raises TaskNotFound.
        Raises BadRequest without a unique key, and InvalidStatus at `timeout`, or at once if `unique_ttl`
        holds the key of a finished task.
        """
        connection, delivery = self._own_connection(), self._start_or_signal(name, key, timeout)
        note_signal(name, key)
        stored = SignalValue(connection, self.result_types(), value).store()

        def send(handle: Handle[R_co], _: float | None) -> Handle[R_co]:
            connection.client._signal(handle.id, name, stored, key=key, may_start=start)
            return handle

        return delivery.run(connection, self._start if start else self._holder, send)

    async def asignal(
        self,
        name: str,
        value: object = None,
        timeout: Duration | None = "30s",
        *,
        key: str | None = None,
        start: bool = False,
    ) -> Handle[R_co]:
        """`signal` for async code."""
        connection, delivery = self._own_connection(), self._start_or_signal(name, key, timeout)
        note_signal(name, key)
        stored = await SignalValue(connection, self.result_types(), value).astore()

        async def send(handle: Handle[R_co], _: float | None) -> Handle[R_co]:
            await connection.async_client._signal(handle.id, name, stored, key=key, may_start=start)
            return handle

        return await delivery.arun(connection, self._astart if start else self._aholder, send)

    @overload
    def ask(
        self,
        name: str,
        value: object = ...,
        timeout: Duration | None = ...,
        *,
        key: str | None = ...,
        start: bool = ...,
        type: type[T],
    ) -> T: ...
    @overload
    def ask(
        self,
        name: str,
        value: object = ...,
        timeout: Duration | None = ...,
        *,
        key: str | None = ...,
        start: bool = ...,
        type: object = ...,
    ) -> Any: ...
    def ask(
        self,
        name: str,
        value: object = None,
        timeout: Duration | None = "30s",
        *,
        key: str | None = None,
        start: bool = False,
        type: object = Any,
    ) -> Any:
        """Like `signal`, but wait for the task's reply and return it, as `Handle.ask` does.

        A task that this call starts knows no `key` of an earlier task.
        """
        connection, delivery = self._own_connection(), self._start_or_signal(name, key, timeout)
        question = Question(connection, self.result_types(), value, key, type)
        stored = question.store()

        def send(handle: Handle[R_co], left_s: float | None) -> Answer:
            check_not_own(handle.id)
            return connection.client.answers.ask(handle.id, name, stored, left_s, key=key)

        return question.read(delivery.run(connection, self._start if start else self._holder, send))

    @overload
    async def aask(
        self,
        name: str,
        value: object = ...,
        timeout: Duration | None = ...,
        *,
        key: str | None = ...,
        start: bool = ...,
        type: type[T],
    ) -> T: ...
    @overload
    async def aask(
        self,
        name: str,
        value: object = ...,
        timeout: Duration | None = ...,
        *,
        key: str | None = ...,
        start: bool = ...,
        type: object = ...,
    ) -> Any: ...
    async def aask(
        self,
        name: str,
        value: object = None,
        timeout: Duration | None = "30s",
        *,
        key: str | None = None,
        start: bool = False,
        type: object = Any,
    ) -> Any:
        """`ask` for async code."""
        connection, delivery = self._own_connection(), self._start_or_signal(name, key, timeout)
        question = Question(connection, self.result_types(), value, key, type)
        stored = await question.astore()

        async def send(handle: Handle[R_co], left_s: float | None) -> Answer:
            check_not_own(handle.id)
            return await connection.async_client.answers.ask(handle.id, name, stored, left_s, key=key)

        return await question.aread(
            await delivery.arun(connection, self._astart if start else self._aholder, send)
        )

    def _required(self, holder: Handle[R_co] | None) -> Handle[R_co]:
        if holder is None:
            raise TaskNotFound(f"no task holds the unique key of {self!r}; to start one, pass start=True")
        return holder

    def _holder(self) -> Handle[R_co]:
        return self._required(self.find())

    async def _aholder(self) -> Handle[R_co]:
        return self._required(await self.afind())

    def _start_or_signal(self, name: str, key: str | None, timeout: Duration | None) -> StartOrSignal:
        self._check_unique()
        return StartOrSignal(name, key, timeout)

    @abstractmethod
    def find(self) -> Handle[R_co] | None: ...

    @abstractmethod
    async def afind(self) -> Handle[R_co] | None: ...

    @abstractmethod
    def result_types(self) -> ValueTypes: ...

    @abstractmethod
    def _own_connection(self) -> AppConnection: ...

    @abstractmethod
    def _start(self) -> Handle[R_co]: ...

    @abstractmethod
    async def _astart(self) -> Handle[R_co]: ...

    @abstractmethod
    def _check_unique(self) -> None: ...
