"""The caller's reference to a submitted task."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple, cast, overload

from tq.app.hints import missing_attribute, warn_once
from tq.app.running import RUNNING
from tq.app.sending.asking import Question, SignalValue, check_not_own
from tq.app.sending.connection import AppConnection
from tq.app.sending.namespace_checks import check_reference
from tq.app.sending.plain_sends import note_signal
from tq.app.sending.reading import NO_DEFAULT, Reading
from tq.app.values.classes import ValueTypes
from tq.app.values.object_store import in_thread
from tq.app.values.offload import explain_failure
from tq.app.values.serialization import STANDARD_TYPES, unpack_result
from tq.app.values.stored import from_stored, needs_download
from tq.app.values.typed import typed_failure
from tq.client.aio import results as aio_results
from tq.client.sync import results as sync_results
from tq.errors import InvalidStatus, TaskFailed, TqError
from tq.messages import GetWorkflow
from tq.messages.workflows import TASK
from tq.model.ids import from_text
from tq.model.limits import PAYLOAD_BYTES_MAX
from tq.model.parsing import Duration, Timestamp
from tq.model.task import CANCELLED, COMPLETED

if TYPE_CHECKING:
    from tq.app.values.typed import Unpack
    from tq.client.info import Restarted, TaskInfo
    from tq.messages import WorkflowTree


class _Counts(NamedTuple):
    done: int
    total: int


class Progress(_Counts):
    """The progress of a task, chain or group. As a tuple, it is `(done, total)`.

    done, total: the completed tasks and all tasks, at any depth. A durable task counts itself and the
    tasks of its calls so far. In a chain or group, each task counts as 1.
    """

    _report: tuple[float, str] | None = None
    _failed = 0

    @property
    def failed(self) -> int:
        """How many of the tasks are dead-lettered, cancelled or expired. `Handle.failures` lists them."""
        return self._failed

    @property
    def fraction(self) -> float:
        """The task's latest `ctx.progress`, or else the share of completed tasks, from 0.0 to 1.0."""
        if self._report is not None:
            return self._report[0]
        return self.done / self.total if self.total else 1.0

    @property
    def text(self) -> str:
        """The text of a task's latest `ctx.progress`."""
        return "" if self._report is None else self._report[1]

    def __repr__(self) -> str:
        report = "" if self._report is None else f", fraction={self.fraction}, text={self.text!r}"
        failed = f", failed={self.failed}" if self.failed else ""
        return f"Progress(done={self.done}, total={self.total}{failed}{report})"


class Handle[R]:
    """Lets you wait for, inspect and control a task, chain or group whose result has the type R.

    `send` returns a handle. In another process, get one with `App.handle(id)`.
    """

    __slots__ = ("_connection", "_id", "_is_raw", "_types", "_unpack")

    def __init__(
        self,
        connection: AppConnection,
        task_id: str,
        *,
        is_raw: bool = False,
        types: ValueTypes = STANDARD_TYPES,
        unpack: Unpack = unpack_result,
    ) -> None:
        """Refer to a task by its id. With `is_raw`, the result is returned as bytes."""
        self._connection = connection
        self._id = task_id
        self._is_raw = is_raw
        self._types = types
        self._unpack = unpack

    @property
    def id(self) -> str:
        """The task id as a UUID string."""
        return self._id

    def result(self, timeout: Duration | None = None) -> R:
        """Wait for the task and return its result. A tuple arrives as a list, unless it is annotated as one.

        Raises TaskFailed if the task ended without a result, or TimeoutError. By default there is no timeout.
        Raises DecryptionFailed if the result is encrypted and the App lacks its key, and OffloadFailed if
        an offloaded value cannot be read.
        """
        _warn_if_in_task()
        try:
            return self._value(self._connection.client.wait_for_result(self._id, timeout))
        except TaskFailed as failure:
            explain_failure(failure)
            raise self._typed(failure)  # noqa: B904  its cause is the task's exception

    async def aresult(self, timeout: Duration | None = None) -> R:
        """`result` for async code."""
        _warn_if_in_task()
        try:
            result = await self._connection.async_client.wait_for_result(self._id, timeout)
        except TaskFailed as failure:
            explain_failure(failure)
            raise self._typed(failure)  # noqa: B904  its cause is the task's exception
        if len(result) > PAYLOAD_BYTES_MAX or needs_download(result, self._connection):
            return await in_thread(self._value, result)
        return self._value(result)

    def info(self) -> TaskInfo:
        """Return the task's details. Raises TaskNotFound if it has been deleted."""
        return self._connection.client.get_task(self._id)

    async def ainfo(self) -> TaskInfo:
        """`info` for async code."""
        return await self._connection.async_client.get_task(self._id)

    def status(self) -> str:
        """Return the status: pending, in_progress, completed, failed (awaiting a retry), dead_letter, ..."""
        return self.info().status

    async def astatus(self) -> str:
        """`status` for async code."""
        return (await self.ainfo()).status

    def cancel(self, *, force: bool = False, compensate: bool = True) -> None:
        """Cancel the task, with its unfinished members or children.

        compensate: if false, neither its compensations nor those of its unfinished children run. Raises
        InvalidStatus if it has finished, or if a worker is running it and `force` is false. Cancelling a
        cancelled task does nothing, but raises InvalidStatus if `compensate` is false.
        """
        try:
            self._connection.client.cancel_task(self._id, force=force, compensate=compensate)
        except InvalidStatus:
            with suppress(TqError):  # the key may not permit the read
                if compensate and self.info().state == CANCELLED:
                    return
            raise

    async def acancel(self, *, force: bool = False, compensate: bool = True) -> None:
        """`cancel` for async code."""
        try:
            await self._connection.async_client.cancel_task(self._id, force=force, compensate=compensate)
        except InvalidStatus:
            with suppress(TqError):
                if compensate and (await self.ainfo()).state == CANCELLED:
                    return
            raise

    def reschedule(self, when: Timestamp | Duration) -> None:
        """Change when a delayed, snoozed or retrying task runs. It keeps its id and keys.

        when: a time with a zone, or a duration to add to its present due time, such as "2h" or "-10m".
        Raises InvalidStatus if the task is in another state, or would expire before the new time.
        """
        self._connection.client.reschedule(self._id, when)

    async def areschedule(self, when: Timestamp | Duration) -> None:
        """`reschedule` for async code."""
        await self._connection.async_client.reschedule(self._id, when)

    def retry(self, *, restart: bool = False, from_step: str = "") -> None:
        """Resume a dead-lettered or cancelled task or workflow. Completed members and steps are not repeated.

        This also resumes a task that `on_exhausted="park"` has parked.

        restart: discard the saved steps and start over. Required if the task's compensations have run.
        from_step: discard this step and the later ones, so that they run again. This also works on a parked
        task. The broker refuses if a compensation would be discarded, or has already run.
        Raises InvalidStatus if the task is in any other state, or while its compensations are running.
        """
        self._connection.client.retry_task(self._id, restart=restart, from_step=from_step)

    async def aretry(self, *, restart: bool = False, from_step: str = "") -> None:
        """`retry` for async code."""
        await self._connection.async_client.retry_task(self._id, restart=restart, from_step=from_step)

    def progress(self) -> Progress:
        """Return how many of the workflow's tasks have completed, and a task's latest `ctx.progress`."""
        tree = cast("WorkflowTree", self._connection.client.call(self._counting()))
        return _progress(tree, self.info() if _may_have_report(tree) else None)

    async def aprogress(self) -> Progress:
        """`progress` for async code."""
        tree = cast("WorkflowTree", await self._connection.async_client.call(self._counting()))
        return _progress(tree, await self.ainfo() if _may_have_report(tree) else None)

    def _counting(self) -> GetWorkflow:
        return GetWorkflow(from_text(self._id), members_max=0, counts_calls=True)

    def failures(self) -> list[TaskFailed]:
        """Return the error of each task that `Progress.failed` counts, in member order, without waiting.

        They include the members that were cancelled after an earlier one failed. A task that you retry leaves
        the list.
        """
        return [self._error_of(task) for task in sync_results.failed_tasks(self._connection.client, self._id)]

    async def afailures(self) -> list[TaskFailed]:
        """`failures` for async code."""
        tasks = await aio_results.failed_tasks(self._connection.async_client, self._id)
        return [self._error_of(task) for task in tasks]

    def stream(self, timeout: Duration | None = None, *, after: int = 0) -> Iterator[Any]:
        """Yield every value that the task emits, from the first, until it ends.

        If the task is retried, you get a `Restarted` marker, and then the new attempt's values.
        timeout: how long to wait for the task to end, counted from the start of the iteration. By default
        there is no limit.
        after: how many items to skip, `Restarted` included, so that a reader can resume.
        Raises TaskFailed after the last value if the task ended without a result, or TimeoutError.
        """
        _warn_if_in_task()
        try:
            for item in self._connection.client.streams.read(self._id, after=after, timeout=timeout):
                yield self._emitted(item)
        except TaskFailed as failure:
            raise self._typed(failure)  # noqa: B904  as in `result`

    async def astream(self, timeout: Duration | None = None, *, after: int = 0) -> AsyncIterator[Any]:
        """`stream` for async code."""
        _warn_if_in_task()
        try:
            async for item in self._connection.async_client.streams.read(
                self._id, after=after, timeout=timeout
            ):
                is_remote = isinstance(item, bytes) and needs_download(item, self._connection)
                yield await in_thread(self._emitted, item) if is_remote else self._emitted(item)
        except TaskFailed as failure:
            raise self._typed(failure)  # noqa: B904  as in `result`

    def signal(self, name: str, value: object = None, *, key: str | None = None) -> None:
        """Send a value to the task's `ctx.wait_for_signal(name)`. It is kept until the task asks for it.

        key: up to 200 characters that identify the message. If the task knows the key, this sends nothing.
        A task's keys are shared by all message names, and with `ask`.
        Raises InvalidStatus if the task has finished, and PayloadTooLarge if the value exceeds 10 MiB and the
        App has no `offload`. May also raise BadRequest or OffloadFailed.
        """
        note_signal(name, key)
        stored = SignalValue(self._connection, self._types, value).store()
        self._connection.client.signal(self._id, name, stored, key=key)

    async def asignal(self, name: str, value: object = None, *, key: str | None = None) -> None:
        """`signal` for async code."""
        note_signal(name, key)
        stored = await SignalValue(self._connection, self._types, value).astore()
        await self._connection.async_client.signal(self._id, name, stored, key=key)

    @overload
    def ask[T](
        self,
        name: str,
        value: object = ...,
        timeout: Duration | None = ...,
        *,
        key: str | None = ...,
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
        type: object = ...,
    ) -> Any: ...
    def ask(
        self,
        name: str,
        value: object = None,
        timeout: Duration | None = "30s",
        *,
        key: str | None = None,
        type: object = Any,
    ) -> Any:
        """Send a signal to the task's `ctx.receive`, and return the task's reply.

        key: up to 200 characters that identify the message. If the task knows the key, this sends nothing,
        and returns the answer to the earlier message.
        type: convert the reply to this type.
        Raises Rejected, NoReply if the task ends or drops the message without answering, or InvalidStatus if
        it has finished or closed. After a TimeoutError the task keeps the message, and may still act on it.
        """
        check_not_own(self._id)
        question = Question(self._connection, self._types, value, key, type)
        return question.read(
            self._connection.client.answers.ask(self._id, name, question.store(), timeout, key=key)
        )

    @overload
    async def aask[T](
        self,
        name: str,
        value: object = ...,
        timeout: Duration | None = ...,
        *,
        key: str | None = ...,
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
        type: object = ...,
    ) -> Any: ...
    async def aask(
        self,
        name: str,
        value: object = None,
        timeout: Duration | None = "30s",
        *,
        key: str | None = None,
        type: object = Any,
    ) -> Any:
        """`ask` for async code."""
        check_not_own(self._id)
        question = Question(self._connection, self._types, value, key, type)
        stored = await question.astore()
        return await question.aread(
            await self._connection.async_client.answers.ask(self._id, name, stored, timeout, key=key)
        )

    @overload
    def read[T](self, name: str, timeout: Duration | None = ..., *, type: type[T]) -> T: ...
    @overload
    def read[D, T](
        self, name: str, timeout: Duration | None = ..., *, default: D, type: type[T]
    ) -> T | D: ...
    @overload
    def read(
        self, name: str, timeout: Duration | None = ..., *, default: object = ..., type: object = ...
    ) -> Any: ...
    def read(
        self, name: str, timeout: Duration | None = 0, *, default: object = NO_DEFAULT, type: object = Any
    ) -> Any:
        """Return the value that the task has set with `ctx.publish`, in any status and without running it.

        timeout: how long to wait for a first value, or None for no limit.
        default: what to return if there is no value. Without it, this raises TimeoutError, or NoReply as soon
        as the task has ended.
        type: convert the value to this type, or raise BadRequest.
        Raises TaskNotFound for an unknown task, even with a default.
        """
        reading = Reading(self._id, name, default, type)
        reply = self._connection.client.published.read(self._id, name, timeout)
        return reading.value_of(reply, self._connection.encryption, self._types)

    @overload
    async def aread[T](self, name: str, timeout: Duration | None = ..., *, type: type[T]) -> T: ...
    @overload
    async def aread[D, T](
        self, name: str, timeout: Duration | None = ..., *, default: D, type: type[T]
    ) -> T | D: ...
    @overload
    async def aread(
        self, name: str, timeout: Duration | None = ..., *, default: object = ..., type: object = ...
    ) -> Any: ...
    async def aread(
        self, name: str, timeout: Duration | None = 0, *, default: object = NO_DEFAULT, type: object = Any
    ) -> Any:
        """`read` for async code."""
        reading = Reading(self._id, name, default, type)
        reply = await self._connection.async_client.published.read(self._id, name, timeout)
        return reading.value_of(reply, self._connection.encryption, self._types)

    def _error_of(self, task: TaskInfo) -> TaskFailed:
        """Return what `result` raises for this task."""
        try:
            explain_failure(failure := task.failure())
        except TaskFailed as explained:
            return explained
        return self._typed(failure)

    def _typed(self, failure: TaskFailed) -> TaskFailed:
        return typed_failure(failure, self._types, self._connection.encryption)

    def _emitted(self, item: bytes | Restarted) -> object:
        if not isinstance(item, bytes):
            return item
        return unpack_result(from_stored(item, self._connection), self._types)

    def _value(self, result: bytes) -> R:
        result = from_stored(result, self._connection)
        # R comes from the function's annotation and is not checked at run time.
        return cast("R", result if self._is_raw else self._unpack(result, self._types))

    if not TYPE_CHECKING:  # type checkers should still reject unknown attributes

        def __getattr__(self, name):
            raise missing_attribute(self, name)

    def __eq__(self, other: object) -> bool:
        return self._id == other._id if isinstance(other, Handle) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._id)

    def __repr__(self) -> str:
        return f"Handle({self._id})"


class _BlockingHandle[R](Handle[R]):
    """What a blocking send returns on an event loop. Python quotes its name in the TypeError of an `await`.

    An `__await__` that raises would make `inspect.isawaitable` true, and so break code that tests for that.
    """

    __slots__ = ()


_BlockingHandle.__name__ = "Handle (send has submitted the task; to await a send, use asend)"
_BlockingHandle.__qualname__ = "Handle"


def blocking_handle_class() -> type[Handle[Any]]:
    """Return the class for the result of a blocking send."""
    events = sys.modules.get("asyncio.events")  # programs that only send do not import asyncio
    running_loop = getattr(events, "_get_running_loop", None)
    return Handle if running_loop is None or running_loop() is None else _BlockingHandle


def check_handle(sender: AppConnection, task: object, role: str) -> None:
    """Raise BadRequest if `task` is a handle from another namespace. An id does not tell."""
    if isinstance(task, Handle):
        check_reference(sender, task._connection, f"{role} {task.id}")


def _may_have_report(tree: WorkflowTree) -> bool:
    return tree.nodes[0].role == TASK and tree.nodes[0].state != COMPLETED


def _progress(tree: WorkflowTree, task: TaskInfo | None) -> Progress:
    root = tree.nodes[0]
    has_just_completed = task is not None and task.succeeded  # since the tree was read
    progress = Progress(root.done + has_just_completed, root.total)
    progress._failed = root.failed
    if task is not None and not has_just_completed:
        progress._report = task.progress
    elif root.role == TASK and progress.done < progress.total:  # it has completed without some of its calls
        progress._report = 1.0, ""
    return progress


def _warn_if_in_task() -> None:
    if (task := RUNNING.get(None)) is not None:
        warn_once(
            f"{task.delivery.task_type} holds a worker slot while it waits for another task's result, which "
            "deadlocks when every slot does so; use ctx.call(name, task.s(...)), which frees the slot"
        )
