"""The durable steps of one attempt: `ctx.step`, `ctx.sleep`, `ctx.call` and `ctx.wait_for_signal`.

Each exchange with the broker is a generator that yields calls on a client, so the blocking and async forms
share their logic. The requests use the App's clients and are fenced by the lease token.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from itertools import count
from operator import methodcaller
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeAlias, TypeVar

from tq import ids
from tq.app.control import Stopped, Suspended, checked_delay_ms, mark_final
from tq.app.handle import ClientProvider
from tq.app.running import RunningTask
from tq.app.serialization import pack_step_value, unpack_result
from tq.app.step_order import LoopOrder, ThreadOrder
from tq.app.value_types import ValueTypes
from tq.app.workflows import Workflow, check_workflow
from tq.errors import BadRequest, BrokerUnavailable, LeaseLost, Outcome, QueueFull, TaskFailed, TqError
from tq.limits import STEPS_MAX
from tq.messages import Request
from tq.messages.workflows import (
    CALL,
    DONE,
    FAILED,
    SIGNAL,
    SLEEP,
    STEP,
    TIMED_OUT,
    WAITING,
    AwaitStep,
    LoadSteps,
    SaveStep,
    Step,
    StepRef,
)
from tq.protocol.validate import check_request
from tq.task import NAME_CHARS_MAX

if TYPE_CHECKING:
    from tq.client.info import TaskInfo
    from tq.parsing import Duration

T = TypeVar("T")

REQUEST_SECONDS = 5.0
"""Deadline of one try of a request. Between tries the attempt checks whether it must stop."""
REQUEST_TRIES_MAX = 24
"""Outlasts a restart of the broker, since giving up discards the result of a step."""
POSTPONE_MS = 5_000
"""A task whose request the broker cannot take frees its slot and resumes after this delay."""
QUIET_TURNS = 20
"""Iterations of the event loop without a step before an async wait suspends the task.

They let a finished step's result pass through `gather` or a TaskGroup to the code that starts the next.
"""

_Exchange: TypeAlias = Generator[Callable[[Any], Any], Any, T]
"""Yields calls on a blocking or async client, and receives their results."""


class StepApp(ClientProvider, Protocol):
    """The part of an App that steps use."""

    @property
    def value_types(self) -> ValueTypes: ...


class _Key(NamedTuple):
    kind: int
    name: str
    occurrence: int


_ENCLOSING: ContextVar[tuple[_Key, ...]] = ContextVar("tq_enclosing_steps", default=())
"""The steps whose functions are running here, outermost first."""


class _Waiting(Exception):
    """Ends an exchange whose step has no outcome yet."""

    def __init__(self, delay_ms: int = 0) -> None:
        self.delay_ms = delay_ms


class _ChildFailed(Exception):
    """Ends the exchange of a call whose child has failed."""

    def __init__(self, step: Step) -> None:
        self.child_id = ids.to_text(step.child_id or b"")
        self._reason = step.error

    def to_error(self, child: TaskInfo | None) -> TaskFailed:
        """The step holds only a summary. The child, if it could be read, has the status and traceback."""
        if child is not None and child.has_ended and not child.succeeded:
            return mark_final(child.failure())
        text = f"task {self.child_id} failed: {self._reason}"
        return mark_final(TaskFailed(text, task_id=self.child_id, error=self._reason))


class _Branches:
    """Tracks the steps in progress on one event loop, so that a wait does not cut off its siblings."""

    def __init__(self) -> None:
        self.active: set[_Key] = set()
        self.loading = asyncio.Lock()
        self.order = LoopOrder()
        self._idle = asyncio.Event()

    def leave(self, key: _Key) -> None:
        self.active.discard(key)
        if not self.active:
            self._idle.set()

    async def until_quiet(self) -> None:
        turns = 0
        while turns < QUIET_TURNS:
            if self.active:
                self._idle.clear()
                await self._idle.wait()
                turns = 0
            else:
                await asyncio.sleep(0)
                turns += 1


class Steps:
    """Runs and replays the steps of one attempt. Its threads and asyncio tasks may share it.

    suspension: set once a wait has suspended the attempt, even if the handler swallowed the exception.
    """

    def __init__(self, context: RunningTask, app: StepApp, types: ValueTypes) -> None:
        self.suspension: Suspended | None = None
        self._context = context
        self._app = app
        self._types = types
        self._task_id, self._token = context.delivery.task_id, context.delivery.token
        self._saved: dict[tuple[int, str, int], Step] = {}
        self._is_loaded = not context.delivery.saved_steps
        self._must_yield = False
        self._loading = threading.Lock()
        self._uses: dict[tuple[int, str], Iterator[int]] = {}
        self._thread_order = ThreadOrder()
        self._branches: dict[asyncio.AbstractEventLoop, _Branches] = {}

    def step(
        self, name: str, function: Callable[..., Any], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Any:
        key = self._begin(STEP, name)
        types = self._step_types(name, function)
        self._load()
        if (saved := self._saved.get(key)) is not None:
            return _decoded(saved, types)
        if self._must_yield and not _ENCLOSING.get():
            self._run(key, _postponement())
        enclosing = _ENCLOSING.set((*_ENCLOSING.get(), key))
        try:
            with _using(self._thread_order, key):
                value = function(*args, **kwargs)
        finally:
            _ENCLOSING.reset(enclosing)
        if inspect.iscoroutine(value):
            value.close()
            raise mark_final(BadRequest(f"step {name!r} is async; use `await ctx.astep(...)`"))
        return self._run(key, self._save(key, value, types))

    async def astep(
        self, name: str, function: Callable[..., Any], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Any:
        key = self._begin(STEP, name)
        types = self._step_types(name, function)
        with self._branch(key) as branches:
            if not self._is_loaded:
                await self._aload(branches)
            if (saved := self._saved.get(key)) is not None:
                return _decoded(saved, types)
            if self._must_yield and not _ENCLOSING.get():
                await self._arun(key, _postponement(), branches)
            enclosing = _ENCLOSING.set((*_ENCLOSING.get(), key))
            try:
                value = function(*args, **kwargs)
                if inspect.isawaitable(value):
                    value = await value
            finally:
                with suppress(ValueError):  # closed by the garbage collector, in another context
                    _ENCLOSING.reset(enclosing)
            return await self._arun(key, self._save(key, value, types), branches)

    def wait(self, kind: int, name: str, subject: Any) -> Any:
        """Return the outcome of a wait, or suspend. `subject` is its duration, workflow or timeout."""
        key = self._begin(kind, name)
        self._load()
        try:
            with _using(self._thread_order, key):
                return self._run(key, self._outcome(key, subject))
        except _ChildFailed as failed:
            child = None
            with suppress(TqError):  # the API key may not allow reads
                child = self._app.client.get_task(failed.child_id, call_timeout=REQUEST_SECONDS)
            raise failed.to_error(child) from None

    async def await_(self, kind: int, name: str, subject: Any) -> Any:
        key = self._begin(kind, name)
        with self._branch(key) as branches:
            if not self._is_loaded:
                await self._aload(branches)
            try:
                return await self._arun(key, self._outcome(key, subject), branches)
            except _ChildFailed as failed:
                child, client = None, self._app.async_client
                with suppress(TqError):
                    child = await client.get_task(failed.child_id, call_timeout=REQUEST_SECONDS)
                raise failed.to_error(child) from None

    # Naming

    def _begin(self, kind: int, name: str) -> _Key:
        """Number a use of a name, unless the attempt is over."""
        if self.suspension is not None:
            raise Suspended(str(self.suspension), self.suspension.delay_ms)
        self._context.check_cancelled()
        if enclosing := _ENCLOSING.get():
            name = _nested_name(enclosing[-1], kind, name)
        if not isinstance(name, str):
            raise mark_final(BadRequest(f"the first argument is the step's name, not {name!r:.80}"))
        # setdefault and next are atomic, so threads need no lock.
        key = _Key(kind, name, next(self._uses.setdefault((kind, name), count(1))))
        # Validate before the step has any effect. The full check is slow, so plainly valid keys skip it.
        if not (0 < len(name) <= NAME_CHARS_MAX and name.isprintable() and key.occurrence <= STEPS_MAX):
            try:
                check_request(SaveStep(self._ref(key)))
            except BadRequest as error:
                raise _refusal(key, error) from None
        return key

    def _ref(self, key: _Key) -> StepRef:
        return StepRef(self._task_id, self._token, key.name, key.occurrence)

    def _step_types(self, name: str, function: object) -> ValueTypes:
        if not callable(function):
            problem = f"step {name!r} needs a function and its arguments, not a {type(function).__name__}"
            raise mark_final(BadRequest(f"{problem}; write ctx.step(name, f, x) instead of f(x)"))
        return self._types.extended(function)

    # Exchanges

    def _load_pages(self) -> _Exchange[None]:
        offset = 0
        while not self._is_loaded:
            page = yield _call(LoadSteps(self._task_id, self._token, offset))
            self._saved.update({(step.kind, step.name, step.occurrence): step for step in page.steps})
            offset += len(page.steps)
            self._is_loaded = offset >= page.total or not page.steps

    def _save(self, key: _Key, value: object, types: ValueTypes) -> _Exchange[Any]:
        try:
            packed = pack_step_value(value, types, "the result")
        except TqError as error:
            raise _refusal(key, error) from error
        step = yield _call(SaveStep(self._ref(key), packed))
        self._must_yield = step.must_yield
        # Decoding makes the first run see what a replay will.
        return _decoded(step, types)

    def _outcome(self, key: _Key, subject: Any) -> _Exchange[Any]:
        if key.kind == CALL:
            return (yield from self._child_result(key, subject))
        step = yield from self._awaited(key, _timeout_ms(key, subject))
        if step.state == TIMED_OUT and key.kind == SIGNAL:
            timeout = f"{subject} s" if isinstance(subject, int | float) else subject
            raise mark_final(TimeoutError(f"the signal {key.name!r} did not arrive within {timeout}"))
        return _decoded(step, self._app.value_types)

    def _child_result(self, key: _Key, workflow: Workflow[Any]) -> _Exchange[Any]:
        try:
            check_workflow(workflow, "the second argument")
            root = None if key in self._saved else workflow.to_node()
        except TqError as error:
            raise _refusal(key, error) from None
        if root is not None:
            yield methodcaller("submit_workflow", root, caller=self._ref(key), call_timeout=REQUEST_SECONDS)
            raise _Waiting  # the submit also opens the wait
        step = yield from self._awaited(key, -1)
        if step.state == FAILED:
            raise _ChildFailed(step)
        return step.value or b"" if workflow.has_raw_result else _decoded(step, workflow.result_types())

    def _awaited(self, key: _Key, timeout_ms: int) -> _Exchange[Step]:
        step = self._saved.get(key)
        if step is None or step.state not in (DONE, TIMED_OUT):
            step = yield _call(AwaitStep(self._ref(key), key.kind, timeout_ms))
        if step.state == WAITING:
            raise _Waiting
        return step

    # Running exchanges

    def _load(self) -> None:
        if not self._is_loaded:
            with self._loading:
                self._run(_LOADING, self._load_pages())

    async def _aload(self, branches: _Branches) -> None:
        async with branches.loading:
            await self._arun(_LOADING, self._load_pages(), None)

    def _run(self, key: _Key, exchange: _Exchange[T]) -> T:
        try:
            call, tries = next(exchange), 0
            while True:
                try:
                    reply = call(self._app.client)
                except TqError as error:
                    self._check_retry(key, error, tries := tries + 1)
                else:
                    call, tries = exchange.send(reply), 0
        except StopIteration as finished:
            return finished.value  # type: ignore[no-any-return]
        except _Waiting as waiting:
            delay_ms = waiting.delay_ms
        raise self._suspend(key, delay_ms)

    async def _arun(self, key: _Key, exchange: _Exchange[T], branches: _Branches | None) -> T:
        try:
            call, tries = next(exchange), 0
            while True:
                try:
                    reply = await call(self._app.async_client)
                except TqError as error:
                    self._check_retry(key, error, tries := tries + 1)
                else:
                    call, tries = exchange.send(reply), 0
        except StopIteration as finished:
            return finished.value  # type: ignore[no-any-return]
        except _Waiting as waiting:
            delay_ms = waiting.delay_ms
        if branches is not None:
            for each in (*_ENCLOSING.get(), key):
                branches.leave(each)
            await branches.until_quiet()
        raise self._suspend(key, delay_ms)

    @contextmanager
    def _branch(self, key: _Key) -> Iterator[_Branches]:
        loop = asyncio.get_running_loop()
        branches = self._branches.get(loop) or self._branches.setdefault(loop, _Branches())
        branches.active.add(key)
        try:
            with _using(branches.order, key):
                yield branches
        finally:
            branches.leave(key)

    def _check_retry(self, key: _Key, error: TqError, tries: int) -> None:
        """Return if the request should be sent again.

        An outage must not reach the handler as an Exception, which it would take for the step's own failure.
        """
        if isinstance(error, LeaseLost):
            self._context.mark_stopped("its lease was lost")
            raise Stopped("its lease was lost") from None
        if error.outcome is Outcome.REJECTED:
            raise _refusal(key, error) from None
        self._context.check_cancelled()
        # A full queue may need this slot in order to shrink, and waiting for disk space must not time out.
        has_no_space = isinstance(error, QueueFull) or (
            key.kind == CALL and isinstance(error, BrokerUnavailable)
        )
        if tries == REQUEST_TRIES_MAX or has_no_space:
            self._context.logger.warning("step_postponed", f"{_describe(key)}: {error.text}")
            raise _Waiting(POSTPONE_MS)

    def _suspend(self, key: _Key, delay_ms: int) -> Suspended:
        suspension = Suspended(f"waiting for {_describe(key)}", delay_ms)
        if self.suspension is None or delay_ms:
            self.suspension = suspension
        return suspension


_LOADING = _Key(STEP, "", 0)
_KIND_NAMES = {STEP: "step", SLEEP: "sleep", CALL: "call", SIGNAL: "signal"}


def _postponement() -> _Exchange[None]:
    """Free the slot between two steps, where nothing is lost, because the broker is short of disk space."""
    yield from ()
    raise _Waiting(POSTPONE_MS)


def _call(request: Request) -> Callable[[Any], Any]:
    return lambda client: client.call(request, call_timeout=REQUEST_SECONDS)


def _describe(key: _Key) -> str:
    return "the saved steps" if key is _LOADING else f"{_KIND_NAMES[key.kind]} {key.name!r:.80}"


def _using(order: LoopOrder | ThreadOrder, key: _Key) -> AbstractContextManager[None]:
    """Refuse a name that concurrent branches share. Sleeps have no results to swap."""
    return nullcontext() if key.kind == SLEEP else order.using(_KIND_NAMES[key.kind], key.name)


def _refusal(key: _Key, error: TqError) -> TqError:
    """Copy an error that every retry would repeat, adding the step's name."""
    return mark_final(type(error)(f"{_describe(key)}: {error.text}"))


def _nested_name(outer: _Key, kind: int, name: str) -> str:
    """A replay skips the steps inside a saved step, so they must not share a numbering with the others."""
    if kind == SIGNAL:
        raise mark_final(BadRequest(f"wait for the signal {name!r} outside the step {outer.name!r}"))
    return f"{outer.name}/{name}" if outer.occurrence == 1 else f"{outer.name}#{outer.occurrence}/{name}"


def _timeout_ms(key: _Key, duration: Duration | None) -> int:
    if duration is None and key.kind == SIGNAL:
        return -1
    try:
        return checked_delay_ms(duration, "duration" if key.kind == SLEEP else "timeout")  # type: ignore[arg-type]
    except BadRequest as error:
        raise _refusal(key, error) from None


def _decoded(step: Step, types: ValueTypes) -> Any:
    try:
        return unpack_result(step.value, types) if step.value else None
    except BadRequest as error:
        raise _refusal(_Key(step.kind, step.name, step.occurrence), error) from error
