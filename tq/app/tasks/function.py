"""The object that `@app.task` returns: call it to run the function locally, or send it as a task."""

import functools
import inspect
import sys
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import (
    TYPE_CHECKING,
    Any,
    Protocol,
    Unpack,
    cast,
    overload,
)
from uuid import UUID

from tq.app.hints import missing_attribute, warn_once
from tq.app.running import DIRECT_CALL
from tq.app.sending.connection import AppConnection
from tq.app.sending.handle import Handle, blocking_handle_class, check_handle
from tq.app.sending.plain_sends import note_plain_send
from tq.app.tasks.definition import Definition
from tq.app.tasks.key_templates import key_templates
from tq.app.tasks.named_ids import named_id
from tq.app.tasks.options import OptionChanges, SubmitOptions
from tq.app.tasks.prepared import Prepared, submit_on_commit
from tq.app.tasks.workflows import Signature, Target
from tq.app.values.classes import ValueTypes
from tq.app.values.object_store import in_thread
from tq.app.values.offload import Uploads
from tq.app.values.serialization import pack_arguments
from tq.app.values.sizes import too_large
from tq.app.values.stored import is_large
from tq.client.task import Task
from tq.errors import BadRequest
from tq.model import ids
from tq.model.metadata import ALIASES, LIMITS_OFF, with_entries
from tq.model.task import TaskSpec


class _TakesFirst[T, **Rest, R](Protocol):
    """Splits off a sender's first parameter. mypy infers nothing from `Concatenate` in a type of `self`."""

    def send(self, first: T, /, *args: Rest.args, **kwargs: Rest.kwargs) -> Handle[R]: ...


# These check the tuples of `send_many`. The last one alone would require every optional parameter.
class _TakesNone[R](Protocol):
    def send(self) -> Handle[R]: ...


class _TakesOne[T1, R](Protocol):
    def send(self, a: T1, /) -> Handle[R]: ...


class _TakesTwo[T1, T2, R](Protocol):
    def send(self, a: T1, b: T2, /) -> Handle[R]: ...


class _TakesThree[T1, T2, T3, R](Protocol):
    def send(self, a: T1, b: T2, c: T3, /) -> Handle[R]: ...


class _TakesAll[R, *Ts](Protocol):
    def send(self, *args: *Ts) -> Handle[R]: ...


class Sender[**P, R]:
    """Sends calls of one function with fixed options. Immutable."""

    def __init__(self, connection: AppConnection, definition: Definition, options: SubmitOptions) -> None:
        self._connection = connection
        self._definition = definition
        self._options = options
        self._constant_fields: tuple[Any, ...] | None = None
        self._keys = key_templates(definition.name, definition.function, options, definition.encryption)
        self._target: Target | None = None
        self._is_plain = definition.encryption is None and definition.offload is None
        self._unpack = self._unpacker()

    def options(self, **changes: Unpack[OptionChanges]) -> Sender[P, R]:
        """Return a sender with these options overridden. See `SubmitOptions`."""
        return Sender(self._connection, self._definition, self._options.merged(changes))

    def named(self, key: str | int | UUID) -> Sender[P, R]:
        """Return a sender whose `task_id` follows from the task's name and a key, such as an order number.

        While that task is retained, another send returns it, and `handle` finds it. The keys 7 and "7" are
        equal. Raises BadRequest for an empty key or one of another type, and with a unique key or debounce.
        """
        return self.options(task_id=named_id(self._definition.name, key))

    def handle(self) -> Handle[R]:
        """Return the handle for this sender's `task_id`, without a request. Raises BadRequest without one."""
        if not self._options.task_id:
            raise BadRequest(
                f"{self._definition.name} has no task id to make a handle from; call .named(key) or"
                " .options(task_id=...) first"
            )
        return self._handle(ids.to_text(ids.from_text(self._options.task_id)))

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Submit the call and return once the broker has stored it.

        Raises BadRequest if the arguments do not match the signature or cannot be serialized,
        PayloadTooLarge, QueueFull, OffloadFailed or BrokerUnavailable (not submitted), or OutcomeUnknown
        (possibly submitted; resend with the same `task_id`).
        """
        specs = self._one(args, kwargs)
        (task_id,) = self._connection.submit_specs(specs if self._is_plain else self._stored(specs))
        return self._handle(task_id, blocking_handle_class())

    delay = send
    """Celery's name for `send`."""

    async def asend(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """`send` for async code."""
        specs = self._one(args, kwargs)
        (task_id,) = await self._connection.asubmit_specs(
            specs if self._is_plain else await self._astored(specs)
        )
        return self._handle(task_id)

    def send_on_commit(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Serialize the call now and submit it if the current database transaction commits.

        Needs a framework integration, such as `tq.integrations.django`.
        """
        return submit_on_commit(self._connection, self.prepare(*args, **kwargs))

    def prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Prepared[R]:
        """Validate and serialize a call for `App.submit_many`. Raises BadRequest or PayloadTooLarge."""
        definition, payload, upload = self._definition, self._serialize(args, kwargs), None
        if not self._is_plain:
            store = functools.partial(definition.store_call, payload, self._connection.send_timeout_s)
            # The caller may be on an event loop, so the upload is left to whatever submits the call.
            payload, upload = (b"", store) if is_large(payload, definition) else (store(), None)
        task = self._task(payload, self._connection.new_ids(1)[0])
        if self._keys is not None:
            task = self._keys.apply(task, args, kwargs)
        return Prepared(
            task,
            is_raw=definition.is_raw,
            types=definition.types,
            connection=self._connection,
            upload=upload,
            unpack=self._unpack,
            has_random_id=not self._options.task_id,
        )

    @overload
    def s(self, /, *args: P.args, **kwargs: P.kwargs) -> Signature[R]: ...
    @overload  # `|` checks the first member of the union; the second lets a variable hold other signatures
    def s[T, **Rest](
        self: _TakesFirst[T, Rest, R], /, *args: Rest.args, **kwargs: Rest.kwargs
    ) -> Signature[R, T] | Signature[R]: ...
    def s(self, /, *args: Any, **kwargs: Any) -> Signature[Any]:
        """Serialize a call for a chain, group, `ctx.call` or schedule. Raises BadRequest or PayloadTooLarge.

        In a chain, the previous task's result becomes the first positional argument. For example,
        `fetch.s(url) | parse.s("csv")` runs `parse(result, "csv")`.
        """
        return self._signature(args, kwargs, takes_input=True)

    def si(self, /, *args: P.args, **kwargs: P.kwargs) -> Signature[R]:
        """Serialize a call like `s`, but one that ignores the previous result of a chain."""
        return self._signature(args, kwargs, takes_input=False)

    @overload
    def send_many(self: _TakesNone[R], calls: Iterable[tuple[()]]) -> list[Handle[R]]: ...
    @overload
    def send_many[T1](self: _TakesOne[T1, R], calls: Iterable[tuple[T1]]) -> list[Handle[R]]: ...
    @overload
    def send_many[T1, T2](self: _TakesTwo[T1, T2, R], calls: Iterable[tuple[T1, T2]]) -> list[Handle[R]]: ...
    @overload
    def send_many[T1, T2, T3](
        self: _TakesThree[T1, T2, T3, R], calls: Iterable[tuple[T1, T2, T3]]
    ) -> list[Handle[R]]: ...
    @overload
    def send_many[*Ts](self: _TakesAll[R, *Ts], calls: Iterable[tuple[*Ts]]) -> list[Handle[R]]: ...
    def send_many(self, calls: Iterable[tuple[Any, ...]]) -> list[Handle[R]]:
        """Submit one task per tuple of positional arguments, in one bulk submit.

        For keyword arguments or several functions, use `app.submit_many([f.prepare(...), ...])`.
        """
        return list(map(self._handle, self._connection.submit_specs(self._stored(self._batch(calls)))))

    @overload
    async def asend_many(self: _TakesNone[R], calls: Iterable[tuple[()]]) -> list[Handle[R]]: ...
    @overload
    async def asend_many[T1](self: _TakesOne[T1, R], calls: Iterable[tuple[T1]]) -> list[Handle[R]]: ...
    @overload
    async def asend_many[T1, T2](
        self: _TakesTwo[T1, T2, R], calls: Iterable[tuple[T1, T2]]
    ) -> list[Handle[R]]: ...
    @overload
    async def asend_many[T1, T2, T3](
        self: _TakesThree[T1, T2, T3, R], calls: Iterable[tuple[T1, T2, T3]]
    ) -> list[Handle[R]]: ...
    @overload
    async def asend_many[*Ts](self: _TakesAll[R, *Ts], calls: Iterable[tuple[*Ts]]) -> list[Handle[R]]: ...
    async def asend_many(self, calls: Iterable[tuple[Any, ...]]) -> list[Handle[R]]:
        """`send_many` for async code."""
        specs = await self._astored(self._batch(calls))
        return list(map(self._handle, await self._connection.asubmit_specs(specs)))

    def _unpacker(self) -> Callable[[bytes, ValueTypes], object]:
        return self._definition.unpack_result

    def _signature(
        self, args: Sequence[object], kwargs: dict[str, object], *, takes_input: bool
    ) -> Signature[R]:
        target, payload = self._own_target(), self._serialize(args, kwargs, is_complete=not takes_input)
        return Signature(target, args, kwargs, payload, takes_input=takes_input)

    def _own_target(self) -> Target:
        if self._target is None:
            self._fields()  # validates the options
            self._target = Target(self._connection, self._definition, self._options, self._keys, self._fields)
        return self._target

    def _one(self, args: Sequence[object], kwargs: dict[str, object]) -> list[TaskSpec]:
        payload = self._serialize(args, kwargs)
        given_id, fields = self._options.task_id, self._constant_fields or self._fields()
        task_id = ids.from_text(given_id) if given_id else self._connection.new_ids(1)[0]
        spec = tuple.__new__(TaskSpec, (task_id, self._definition.name, payload, *fields))
        if self._connection.send_hooks:
            spec = self._connection.send_hooks.apply(spec)
        if self._keys is not None:
            spec = self._keys.apply(spec, args, kwargs)
        if not (given_id or spec.unique_ttl_ms):
            note_plain_send(spec.task_type)
        return [spec]

    def _batch(self, calls: Iterable[tuple[object, ...]]) -> list[TaskSpec]:
        calls = [args if type(args) is tuple else _positional(args) for args in calls]
        payloads = [self._serialize(args, {}) for args in calls]
        if self._options.unique_key and len(set(payloads)) > 1:
            raise BadRequest(
                f"{self._definition.name}: the calls of send_many share one unique_key, so only the first"
                ' would be sent; give each its own key, with a template such as unique="{order}"'
            )
        specs = self._connection.send_hooks.apply_to_all(self._specs(payloads))
        if self._keys is not None:
            specs = [self._keys.apply(spec, args, {}) for spec, args in zip(specs, calls, strict=True)]
        if specs and not (self._options.task_id or specs[0].unique_ttl_ms):
            note_plain_send(self._definition.name)
        return specs

    def _stored(self, specs: list[TaskSpec]) -> list[TaskSpec]:
        if self._is_plain:
            return specs
        store, seconds, uploads = self._definition.store_call, self._connection.send_timeout_s, Uploads()
        stored = [spec._replace(payload=store(spec.payload, seconds, uploads=uploads)) for spec in specs]
        uploads.write()
        return stored

    async def _astored(self, specs: list[TaskSpec]) -> list[TaskSpec]:
        definition = self._definition
        if definition.offload is not None and any(is_large(spec.payload, definition) for spec in specs):
            return await in_thread(self._stored, specs)
        return self._stored(specs)

    def _serialize(
        self, args: Sequence[object], kwargs: dict[str, object], *, is_complete: bool = True
    ) -> bytes:
        definition = self._definition
        if is_complete:
            definition.check_call(args, kwargs)
        if definition.is_raw:
            payload = next(iter(args or kwargs.values()), b"")
            if definition.offload is not None and isinstance(payload, bytes | bytearray | memoryview):
                return bytes(payload)  # its size is checked when it is stored
            if isinstance(payload, bytes | bytearray) and (size := len(payload)) > definition.bytes_max:
                raise too_large(
                    f"{definition.name}: the payload has {size:,} bytes", size, definition.bytes_max
                )
            return Task(definition.name, cast("bytes", payload)).payload
        return pack_arguments(
            args, kwargs, of=definition.name, types=definition.types, bytes_max=definition.bytes_max
        )

    def _task(self, payload: bytes, new_id: bytes) -> TaskSpec:
        name, queue = self._definition.name, self._options.queue
        task = self._options.spec(
            name,
            payload,
            new_id=new_id,
            clock=self._connection.clock,
            is_external=self._definition.is_external,
        )
        for dependency in self._options.dependencies:
            check_handle(self._connection, dependency, "the dependency")
        if queue != queue.strip():
            warn_once(f"{name} is sent to the queue {queue!r}, whose name starts or ends with a space")
        if task.unique_key and self._definition.aliases:
            task = with_entries(task, {ALIASES: "\n".join(self._definition.aliases)})
        declared = self._definition.limits
        if declared and (off := declared & ~self._options.limits):
            # Otherwise the broker might add them, or the worker would warn that the task lacks them.
            return with_entries(task, {LIMITS_OFF: ",".join(off.labels)})
        return task

    def _fields(self) -> tuple[Any, ...]:
        """Validate the options once, instead of once per call, and return them as TaskSpec fields."""
        options, fields = self._options, self._constant_fields
        if fields is None:
            fields = self._task(b"", b"")[3:]  # after the id, type and payload
            # An expiry moves with the clock, and the caller may change a dict or list between sends.
            if options.expires is None and options.metadata is None and options.dependencies == ():
                self._constant_fields = fields
        return fields

    def _specs(self, payloads: list[bytes]) -> list[TaskSpec]:
        options, fields = self._options, self._constant_fields or self._fields()
        count, name = len(payloads), self._definition.name
        task_ids = (
            [ids.from_text(options.task_id)] * count if options.task_id else self._connection.new_ids(count)
        )
        return [
            TaskSpec._make((task_id, name, payload, *fields))
            for task_id, payload in zip(task_ids, payloads, strict=True)
        ]

    def _handle(self, task_id: str, cls: type[Handle[R]] = Handle) -> Handle[R]:
        definition = self._definition
        return cls(
            self._connection, task_id, is_raw=definition.is_raw, types=definition.types, unpack=self._unpack
        )


class TaskFunction[**P, C, R](Sender[P, R]):
    """A function registered as a task. Send it to a worker with `send`, or call it directly.

    In its type, P is the parameters, C the type of a direct call and R the task's result type. For an `async
    def`, C is the coroutine and R the value it returns.
    """

    def __init__(self, connection: AppConnection, definition: Definition) -> None:
        # This comes first, because a function that wraps another task has that task's attributes.
        functools.update_wrapper(
            cast("Callable[..., object]", self),
            definition.function,
            updated=("__dict__",) if inspect.isroutine(definition.function) else (),
        )
        super().__init__(connection, definition, definition.options)

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> C:
        """Call the function in this process, without the broker."""
        task = self.name, self._options.queue
        token = DIRECT_CALL.set(task)
        try:
            result = self._definition.function(*args, **kwargs)
        finally:
            DIRECT_CALL.reset(token)
        return cast("C", _DirectCoroutine(task, result).run() if inspect.iscoroutine(result) else result)

    def __reduce__(self) -> str | tuple[object, ...]:
        """Pickle by reference, like a function, for multiprocessing and similar callers."""
        name = getattr(self, "__qualname__", "")
        with suppress(AttributeError):
            if attrgetter(name)(sys.modules.get(self.__module__)) is self:
                return name
        return functools.partial, (self._definition.function,)

    if not TYPE_CHECKING:  # type checkers should still reject unknown attributes

        def __getattr__(self, name):
            raise missing_attribute(self, name)

    @property
    def name(self) -> str:
        """The task type."""
        return self._definition.name

    @property
    def definition(self) -> Definition:
        return self._definition

    def __repr__(self) -> str:
        return f"<task {self.name}>"


class _DirectCoroutine:
    """Wraps the coroutine of a directly called async task, so that `current()` works while it is awaited."""

    def __init__(self, task: tuple[str, str], coroutine: Coroutine[Any, Any, object]) -> None:
        self._task, self._coroutine = task, coroutine

    async def run(self) -> object:
        token = DIRECT_CALL.set(self._task)
        try:
            return await self._coroutine
        finally:
            with suppress(ValueError):  # closed by the garbage collector, in another context
                DIRECT_CALL.reset(token)

    def __del__(self) -> None:
        # If `run` is cancelled before it starts, the inner coroutine must not warn that it was never awaited.
        self._coroutine.close()


def _positional(call: object) -> tuple[object, ...]:
    if not isinstance(call, (tuple, list)):
        raise BadRequest(
            f"send_many takes a tuple of arguments per call, not a {type(call).__name__}; write (value,), "
            "or use app.submit_many with .prepare(...) for keywords"
        )
    return tuple(call)
