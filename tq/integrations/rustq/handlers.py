"""Registers job handlers and runs attempts."""

import asyncio
import contextvars
import inspect
import json
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from typing import Any, NamedTuple

from tq.errors import BadRequest
from tq.integrations.rustq.annotations import AnnotationDecoder
from tq.integrations.rustq.job import Job
from tq.integrations.rustq.results import encode_result
from tq.model.task import NAME_CHARS_MAX

type Decode = Callable[[Any], Any]
"""Converts the JSON value to the handler's argument. An exception dead-letters the job."""
type AsyncHandler = Callable[[Any], Awaitable[object]]
type SyncHandler = Callable[[Any], object]


class OutcomeKind(Enum):
    """How an attempt ended."""

    DONE = "done"
    FAILED = "failed"
    """The attempt has failed, and may be retried."""
    FATAL = "unfit"
    """The attempt has failed, and must not be retried."""
    STOPPED = "stopped"
    """Interrupted by worker shutdown."""


class Outcome(NamedTuple):
    """The way in which one attempt of a job has ended.

    `error` includes rustq's prefix, as stored in `last_error`. `result` is from `encode_result`.
    """

    kind: OutcomeKind
    error: str = ""
    result: bytes = b""


DONE = Outcome(OutcomeKind.DONE)
STOPPED = Outcome(OutcomeKind.STOPPED)


class PayloadError(Exception):
    """The payload cannot be decoded for its handler."""


class Handler(NamedTuple):
    function: Callable[[Any], object]
    is_async: bool
    decode: Decode


class Handlers:
    """Handlers by job type. Blocking handlers share a pool with one thread per slot."""

    def __init__(self) -> None:
        self._handlers: dict[str, Handler] = {}
        self._threads: ThreadPoolExecutor | None = None
        self._hold: Callable[[int], None] = lambda _: None

    def add(
        self, job_type: str, function: Callable[[Any], object], *, is_async: bool, decode: Decode | None
    ) -> None:
        """Register a handler. Raises BadRequest for an invalid or duplicate job type."""
        if not isinstance(job_type, str) or not 1 <= len(job_type) <= NAME_CHARS_MAX:
            raise BadRequest(
                f"the job type is {job_type!r:.80}; it must be a string of 1 to {NAME_CHARS_MAX} characters"
            )
        if job_type in self._handlers:
            raise BadRequest(f"job type {job_type!r} already has a handler")
        self._handlers[job_type] = Handler(
            function, is_async, AnnotationDecoder(function) if decode is None else decode
        )

    @property
    def job_types(self) -> tuple[str, ...]:
        return tuple(self._handlers)

    @property
    def registered(self) -> Mapping[str, Handler]:
        return self._handlers

    def open(self, concurrency: int, hold: Callable[[int], None]) -> None:
        """Create the thread pool if any handler needs it.

        `hold(1)` is called when a running function is abandoned, and `hold(-1)` when it returns. Its slot
        must stay occupied meanwhile, or the next job would time out waiting for a thread.
        """
        self._hold = hold
        if self._threads is None and not all(handler.is_async for handler in self._handlers.values()):
            self._threads = ThreadPoolExecutor(concurrency, thread_name_prefix="rustq")

    def close(self) -> None:
        """Shut down the pool without waiting for running functions."""
        threads, self._threads = self._threads, None
        if threads is not None:
            threads.shutdown(wait=False, cancel_futures=True)

    async def run(self, job: Job) -> Outcome:
        """Run one attempt with the job's timeout. Raises CancelledError only if the caller is cancelled."""
        handler = self._handlers.get(job.job_type)
        if handler is None:
            shown = job.job_type[:NAME_CHARS_MAX]
            return Outcome(OutcomeKind.FAILED, f"Handler error: no handler for job type {shown!r}")
        try:
            data = decoded(handler, job.payload)
        except PayloadError as error:
            return Outcome(OutcomeKind.FATAL, str(error))
        return await self._run_with_timeout(handler, data, job)

    async def _run_with_timeout(self, handler: Handler, data: object, job: Job) -> Outcome:
        timeout_ms = job.additions.timeout_ms
        timeout = asyncio.timeout(timeout_ms / 1000) if timeout_ms else None
        try:
            if timeout is None:
                returned = await self._call(handler, data)
            else:
                async with timeout:
                    returned = await self._call(handler, data)
        except TimeoutError as error:
            if timeout is not None and timeout.expired():
                return Outcome(OutcomeKind.FAILED, f"Handler error: timed out after {timeout_ms / 1000:g} s")
            return _failed(error)
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            return _failed(error)  # Raised by the handler itself.
        except BaseException as error:  # noqa: BLE001  even SystemExit fails only the job
            return _failed(error)
        return DONE if returned is None else DONE._replace(result=encode_result(job.job_type, returned))

    async def _call(self, handler: Handler, data: object) -> object:
        if handler.is_async:
            called = handler.function(data)
            assert isinstance(called, Awaitable)
            return await called
        assert self._threads is not None, "open() comes first"
        context = contextvars.copy_context()
        thread = self._threads.submit(context.run, _capture_error, handler.function, data)
        run = asyncio.wrap_future(thread)
        try:
            returned, failure = await asyncio.shield(run)
        except asyncio.CancelledError:
            if not thread.cancel():  # Already running; threads cannot be stopped.
                self._hold(1)
                run.add_done_callback(lambda _: self._hold(-1))
            raise
        if failure is not None:
            raise failure
        return returned


def decoded(handler: Handler, payload: bytes) -> object:
    """Return the handler's argument. Raises PayloadError."""
    try:
        return handler.decode(json.loads(payload))
    except Exception as error:  # noqa: BLE001  user code may raise anything
        raise PayloadError(f"Deserialization error: {type(error).__name__}: {error}") from error


def is_async_handler(function: Callable[[Any], object]) -> bool:
    """A coroutine function, or an object whose `__call__` is one."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def call_plain(function: SyncHandler, data: object) -> object:
    """Call a blocking handler. Raises TypeError if it returns an awaitable, which would never run."""
    returned = function(data)
    if inspect.isawaitable(returned):
        if inspect.iscoroutine(returned):
            returned.close()
        raise TypeError(
            "a blocking handler returned an awaitable; register an async function with process_async"
        )
    return returned


def _capture_error(function: SyncHandler, data: object) -> tuple[object, BaseException | None]:
    """Return the exception as a value, because futures treat StopIteration and SystemExit specially."""
    try:
        return call_plain(function, data), None
    except BaseException as error:  # noqa: BLE001  as above
        return None, error


def _failed(error: BaseException) -> Outcome:
    try:
        text = f"{type(error).__name__}: {error}"
    except Exception:  # noqa: BLE001  a handler's exception may fail in its own __str__
        text = type(error).__name__
    return Outcome(OutcomeKind.FAILED, f"Handler error: {text}")
