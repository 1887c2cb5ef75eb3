"""The object that `@app.task` returns: call it to run the function locally, or send it as a task."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Generic, ParamSpec, Protocol, TypeVar, Unpack, cast

from tq.app.definition import Definition
from tq.app.handle import Handle
from tq.app.options import OptionChanges, SubmitOptions
from tq.app.serialization import pack_arguments
from tq.client.task import Task
from tq.clock import Clock
from tq.errors import BadRequest

P = ParamSpec("P")
C = TypeVar("C")
R = TypeVar("R")


class Prepared(Generic[R]):
    """A validated, serialized call with its task id, ready for `App.submit_many`."""

    __slots__ = ("is_raw", "task")

    def __init__(self, task: Task, *, is_raw: bool) -> None:
        self.task = task
        self.is_raw = is_raw


class Submitter(Protocol):
    """The part of an App that a sender uses."""

    clock: Clock

    def new_id(self) -> str: ...

    def submit_many(self, calls: Iterable[Prepared[R]]) -> list[Handle[R]]: ...

    async def asubmit_many(self, calls: Iterable[Prepared[R]]) -> list[Handle[R]]: ...


class Sender(Generic[P, R]):
    """Sends calls of one function with fixed options. Immutable."""

    def __init__(self, app: Submitter, definition: Definition, options: SubmitOptions) -> None:
        self._app = app
        self._definition = definition
        self._options = options
        self._signature = inspect.signature(definition.function)

    def options(self, **changes: Unpack[OptionChanges]) -> Sender[P, R]:
        """Return a sender with these options overridden. See `SubmitOptions`."""
        return Sender(self._app, self._definition, self._options.merged(changes))

    def send(self, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Submit the call and return once the broker has stored it.

        Raises BadRequest if the arguments do not match the signature or cannot be serialized,
        PayloadTooLarge, QueueFull, BrokerUnavailable (not submitted) or OutcomeUnknown (possibly submitted;
        resend with the same `task_id`).
        """
        return self._app.submit_many([self._prepare(args, kwargs)])[0]

    delay = send
    """Celery's name for `send`."""

    async def asend(self, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """`send` for async code."""
        return (await self._app.asubmit_many([self._prepare(args, kwargs)]))[0]

    def prepare(self, *args: P.args, **kwargs: P.kwargs) -> Prepared[R]:
        """Validate and serialize a call for `App.submit_many`. Raises BadRequest or PayloadTooLarge."""
        return self._prepare(args, kwargs)

    def send_many(self, calls: Iterable[tuple[object, ...]]) -> list[Handle[R]]:
        """Submit one task per tuple of positional arguments, as one batch.

        For keyword arguments or several functions, use `app.submit_many([f.prepare(...), ...])`.
        """
        return self._app.submit_many([self._prepare(args, {}) for args in calls])

    async def asend_many(self, calls: Iterable[tuple[object, ...]]) -> list[Handle[R]]:
        """`send_many` for async code."""
        return await self._app.asubmit_many([self._prepare(args, {}) for args in calls])

    def _prepare(self, args: tuple[object, ...], kwargs: dict[str, object]) -> Prepared[R]:
        name = self._definition.name
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise BadRequest(f"{name}{self._signature}: {error}") from None
        payload = cast("bytes", args[0]) if self._definition.is_raw else pack_arguments(args, kwargs, of=name)
        task = self._options.task(name, payload, new_id=self._app.new_id(), clock=self._app.clock)
        return Prepared(task, is_raw=self._definition.is_raw)


class TaskFunction(Sender[P, R], Generic[P, C, R]):
    """A function registered as a task.

    P is its parameters, C the type of a direct call and R the task's result type. For an `async def`, C is
    the coroutine and R the value it returns.
    """

    def __init__(self, app: Submitter, definition: Definition) -> None:
        super().__init__(app, definition, definition.options)
        functools.update_wrapper(cast("Callable[..., object]", self), definition.function)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> C:
        """Call the function in this process, without the broker."""
        return cast("C", self._definition.function(*args, **kwargs))

    @property
    def name(self) -> str:
        """The task type."""
        return self._definition.name

    @property
    def definition(self) -> Definition:
        return self._definition

    def __repr__(self) -> str:
        return f"<task {self.name}>"
