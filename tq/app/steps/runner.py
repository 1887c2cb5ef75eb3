"""Runs and replays the steps of one attempt and emits its values, in blocking and async code."""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, TypeVar

from tq.app.asyncio_internals import check_soon, has_expired
from tq.app.control import Drained, ReplayFailed, Stopped, Suspended, mark_final
from tq.app.encryption import encrypt
from tq.app.running import RUNNING, RunningTask
from tq.app.serialization import pack_step_value
from tq.app.steps.branches import Branches
from tq.app.steps.children import Children
from tq.app.steps.deadlines import elapsed_ms
from tq.app.steps.emitter import Emitter
from tq.app.steps.ending import Ending
from tq.app.steps.exchanges import POSTPONE_MS, EndRun, Exchange, Exchanges, StepApp, request, waiting_for
from tq.app.steps.failures import Failures
from tq.app.steps.handling import Handling, Owner, current_owner
from tq.app.steps.history import History, listed
from tq.app.steps.keys import HISTORY, STREAM, Key, function_name, refusal
from tq.app.steps.order import ThreadOrder
from tq.app.steps.waits import Waits
from tq.app.value_types import ValueTypes
from tq.errors import BadRequest, TqError
from tq.limits import STEP_BYTES_MAX
from tq.messages.workflows import CALL, COMPENSATION, FAILED, STEP, WAITING, SaveStep

T = TypeVar("T")

_ENCLOSING: ContextVar[tuple[Key, ...]] = ContextVar("tq_enclosing_steps", default=())
"""The steps whose functions are running here, outermost first."""
_NOT_SAVED: Any = object()


class Steps:
    """The steps of one attempt. Its threads and asyncio tasks may share it.

    suspension: set once the run is over, even if the handler swallowed the exception.
    """

    def __init__(self, context: RunningTask, app: StepApp, types: ValueTypes) -> None:
        self.suspension: Suspended | None = None
        self.history = history = History(context, app.encryption)
        self.waits = Waits(context, app, history)
        self._handling = Handling()
        self.children = Children(context, app, history, self._handling)
        self._context = context
        self._types = types
        self._failures = Failures(context, history, self._handling)
        self._ending = Ending(context, history)
        self._emitter = Emitter(context, app, history)
        self._has_returned = False
        self._exchanges = Exchanges(context, app)
        self._must_yield = False
        self._catching_up = threading.Lock()
        self._counting = threading.Lock()
        self._steps_in_progress = 0
        self._thread_order = ThreadOrder()
        self._branches: dict[asyncio.AbstractEventLoop, Branches] = {}

    # Blocking code

    def step(
        self, name: str, function: Callable[..., Any], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Any:
        key = self._begin(STEP, name)
        types, identity = self._step_types(name, function), function_name(function)
        try:
            self._enter(key, current_owner())
            self._catch_up()
            if note := self._emitted_by(key):
                self._exchanges.run(key, self._emitter.repeat_step(note, _ENCLOSING.get()))
            if (value := self._replay(key, identity, types)) is not _NOT_SAVED:
                return value
            self._thread_order.enter(key)
            self._count_step(1)
            began_s = time.monotonic()
            try:
                enclosing = _ENCLOSING.set((*_ENCLOSING.get(), key))
                try:
                    value = function(*args, **kwargs)
                    if inspect.iscoroutine(value):
                        value.close()
                        raise mark_final(BadRequest(f"step {name!r} is async; use `await ctx.astep(...)`"))
                    packed = self._packed(key, value, types)
                except Exception as error:
                    self._failures.record(key, error, identity, types, error, began_s)
                    raise
                finally:
                    _ENCLOSING.reset(enclosing)
                    self._thread_order.leave(key)
                saving = self._save(key, packed, identity, types, began_s)
                return self._exchanges.run(key, saving, is_save=True)
            finally:
                self._count_step(-1)
        except EndRun as end:
            raise self._suspend(end) from None
        finally:
            self._ending.leave(key)

    def perform(self, kind: int, name: str, exchange: Callable[..., Exchange[T]], *args: object) -> T:
        """Run the exchange of a wait, call or compensation, which takes its key and `args`."""
        key, is_save = self._begin(kind, name), kind == COMPENSATION
        self._count_step(is_save)
        try:
            self._enter(key, current_owner())
            self._catch_up()
            self._check_not_ended(key)
            self._thread_order.enter(key)
            return self._exchanges.run(key, self._noting(key, exchange(key, *args)), is_save=is_save)
        except EndRun as end:
            raise self._suspend(end) from None
        finally:
            self._thread_order.leave(key)
            self._count_step(-is_save)
            self._ending.leave(key)

    def emit(self, value: object) -> None:
        emitted = self._emitted(value)
        if not self._emitter.try_add(*emitted):
            try:
                self._exchanges.run(STREAM, self._emitter.add(*emitted))
            except EndRun as end:
                raise self._suspend(end) from None

    def finish(self, error: BaseException | None) -> None:
        """Call when the handler has returned, or has raised `error`. Waits for the steps in progress."""
        if self._end(error):
            self._ending.wait()
        if error is not None and self._must_withdraw():
            # If this fails, the retry replays the failure and withdraws it then.
            with suppress(EndRun, Stopped, TqError), self._catching_up:
                self._exchanges.run(HISTORY, self._withdrawing(error, current_owner()))
        if self._must_close_stream():
            with self._closing_stream() as exchange:
                self._exchanges.run(STREAM, exchange)
        self._report(error)

    def _catch_up(self) -> None:
        if not self.history.is_loaded or self._failures.unsaved:
            with self._catching_up:
                self._exchanges.run(HISTORY, self._loading_and_saving())

    # Async code

    async def astep(
        self, name: str, function: Callable[..., Any], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Any:
        key = self._begin(STEP, name)
        types, identity = self._step_types(name, function), function_name(function)
        owner = current_owner()
        branches = self._enter_branch(key, owner)
        try:
            self._enter(key, owner)
            if not self.history.is_loaded or self._failures.unsaved:
                await self._acatch_up(branches)
            if note := self._emitted_by(key):
                await self._exchanges.arun(key, self._emitter.repeat_step(note, _ENCLOSING.get()))
            if (value := self._replay(key, identity, types)) is not _NOT_SAVED:
                return value
            self._count_step(1)
            began_s = time.monotonic()
            try:
                enclosing = _ENCLOSING.set((*_ENCLOSING.get(), key))
                try:
                    value = function(*args, **kwargs)
                    packed = self._packed(key, await value if inspect.isawaitable(value) else value, types)
                except Exception as error:
                    self._failures.record(key, error, identity, types, error, began_s)
                    raise
                except asyncio.CancelledError as error:
                    # The task is about to see a TimeoutError, and may handle it like any other failure.
                    if not self._context.cancelled and await has_expired():
                        self._failures.record(key, error, identity, types, TimeoutError(), began_s)
                    raise
                finally:
                    with suppress(ValueError):  # closed by the garbage collector, in another context
                        _ENCLOSING.reset(enclosing)
                return await self._asave(key, self._save(key, packed, identity, types, began_s))
            finally:
                self._count_step(-1)
        except EndRun as end:
            raise await self._asuspend(end, key, branches) from None
        finally:
            self._ending.leave(key)
            branches.order.leave(key)
            branches.leave(key)

    async def aperform(self, kind: int, name: str, exchange: Callable[..., Exchange[T]], *args: object) -> T:
        key, is_save = self._begin(kind, name), kind == COMPENSATION
        owner = current_owner()
        branches = self._enter_branch(key, owner)
        self._count_step(is_save)
        try:
            self._enter(key, owner)
            if not self.history.is_loaded or self._failures.unsaved:
                await self._acatch_up(branches)
            self._check_not_ended(key)
            run = self._asave if is_save else self._exchanges.arun
            return await run(key, self._noting(key, exchange(key, *args)))
        except EndRun as end:
            raise await self._asuspend(end, key, branches) from None
        finally:
            self._count_step(-is_save)
            self._ending.leave(key)
            branches.order.leave(key)
            branches.leave(key)

    async def aemit(self, value: object) -> None:
        emitted = self._emitted(value)
        if not self._emitter.try_add(*emitted):
            try:
                await self._exchanges.arun(STREAM, self._emitter.add(*emitted))
            except EndRun as end:
                raise self._suspend(end) from None

    async def afinish(self, error: BaseException | None) -> None:
        # After an error, a branch may be between a step and its compensation.
        if self._end(error) and (self._ending.in_progress or (error is not None and self.suspension is None)):
            await self._ending.await_branches()
        if error is not None and self._must_withdraw():
            with suppress(EndRun, Stopped, TqError):
                async with self._loop_branches().catching_up:
                    await self._exchanges.arun(HISTORY, self._withdrawing(error, current_owner()))
        if self._must_close_stream():
            with self._closing_stream() as exchange:
                await self._exchanges.arun(STREAM, exchange)
        self._report(error)

    async def _acatch_up(self, branches: Branches) -> None:
        async with branches.catching_up:
            await self._exchanges.arun(HISTORY, self._loading_and_saving())

    async def _asave(self, key: Key, exchange: Exchange[T]) -> T:
        """Complete a save even if the asyncio task is cancelled meanwhile."""
        cancels: list[asyncio.CancelledError] = []
        value = await self._exchanges.arun(key, exchange, cancels)
        if not cancels:
            return value
        if self._context.cancelled and (task := asyncio.current_task()) is not None:
            # Deliver it at the next await, so that a compensation for this step can still be registered.
            task.uncancel()
            task.get_loop().call_soon(task.cancel)
        elif not await has_expired():  # a timeout is too late: later runs will see the result
            raise cancels[0]
        return value

    async def _asuspend(self, end: EndRun, key: Key, branches: Branches) -> Suspended:
        for each in (*_ENCLOSING.get(), key):
            branches.leave(each)
        self._ending.leave(key)
        if _urgency(end.suspension) == 0:
            text = (
                f"an asyncio timeout around {key} cannot fire, because a wait ends the run; pass timeout= to"
                " the call or the wait for a signal instead"
            )
            check_soon(lambda _: self.history.warn("wait_inside_timeout", text))
        await branches.until_quiet()
        if self._failures.unsaved:  # of branches that have ended since this wait began
            with suppress(EndRun):
                await self._acatch_up(branches)
        return self._suspend(end)

    def _loop_branches(self) -> Branches:
        loop = asyncio.get_running_loop()
        return self._branches.get(loop) or self._branches.setdefault(loop, Branches())

    def _enter_branch(self, key: Key, owner: Owner) -> Branches:
        branches = self._loop_branches()
        branches.order.enter(key, owner)
        branches.active.add(key)
        return branches

    # Shared by both

    def _begin(self, kind: int, name: str) -> Key:
        """Number a use of a name, unless the attempt is over. A cancelled one still needs compensations."""
        if (suspension := self.suspension) is not None:
            raise type(suspension)(str(suspension), suspension.delay_ms)
        if kind != COMPENSATION:
            self._context.check_cancelled()
        enclosing = _ENCLOSING.get()
        return self.history.number(kind, name, enclosing[-1] if enclosing else None)

    def _enter(self, key: Key, owner: Owner) -> None:
        self._ending.in_progress[key] = owner
        self._check_not_ended(key)  # in this order, so that the handler's thread sees the step or stops it
        self._handling.begin(key, owner)

    def _check_not_ended(self, key: Key) -> None:
        """Once the handler has ended, allow only compensations and what is inside a step in progress."""
        if not self._ending.has_begun or key.kind == COMPENSATION:
            return
        if any(each in self._ending.in_progress for each in _ENCLOSING.get()):
            return
        text = f"{key} is not started, because the task has ended"
        if self._has_returned and key.kind in (STEP, CALL):
            self.history.warn("step_not_started", f"{text}; await every branch before returning")
        raise Stopped(text) if isinstance(current_owner(), threading.Thread) else asyncio.CancelledError(text)

    def _end(self, error: BaseException | None) -> bool:
        """Return False if the handler had ended already."""
        if self._ending.has_begun:
            return False
        self._has_returned = error is None and self.suspension is None
        self._ending.has_begun = True
        return True

    def _step_types(self, name: str, function: object) -> ValueTypes:
        if not callable(function):
            problem = f"step {name!r} needs a function and its arguments, not a {type(function).__name__}"
            raise mark_final(BadRequest(f"{problem}; write ctx.step(name, f, x) instead of f(x)"))
        return self._types.extended(function)

    def _loading_and_saving(self) -> Exchange[None]:
        yield from self.history.load()
        if not self._ending.has_begun:
            yield from self._failures.save()
        elif enclosing := _ENCLOSING.get():  # only a step in progress can still handle a failure
            yield from self._failures.save(enclosing[0].scope)

    def _withdrawing(self, error: BaseException, handler: Owner) -> Exchange[None]:
        yield from self._failures.withdraw(error, handler)
        if self._handling.branches > 1:
            yield from self.children.report_uncaught(error, handler)

    def _replay(self, key: Key, function: str, types: ValueTypes) -> Any:
        """Return or raise a step's saved outcome. Returns _NOT_SAVED if its function is to be called now."""
        history = self.history
        step = history.saved.get(history.stored(key))
        if step is not None and step.state != WAITING:
            history.reach(key)
            history.skip_inside(key)
            history.check_function(key, step.function, function)
            if step.state == FAILED:
                raise self._failures.replay(key, step, types)
            return history.replay(key, step, types)
        self._context.check_cancelled()  # catching up may have taken a while
        self._check_not_ended(key)
        # Between two outermost steps, the slot can be freed without losing any work.
        if self._context.is_draining and not _ENCLOSING.get():
            raise EndRun(Drained(f"the worker is draining, so {key} runs on another"))
        if self._must_yield and not _ENCLOSING.get():  # the broker is short of disk space
            raise waiting_for(key, POSTPONE_MS)
        history.reach(key)
        self._emitter.has_called_step = True
        return _NOT_SAVED

    def _packed(self, key: Key, value: object, types: ValueTypes) -> bytes:
        try:
            return pack_step_value(value, types, "the result", self.history.encryption)
        except TqError as error:
            raise refusal(key, error) from error

    def _save(
        self, key: Key, packed: bytes, function: str, types: ValueTypes, began_s: float
    ) -> Exchange[Any]:
        if self._failures.unsaved:
            self._failures.forget_inside(key)
        emitted = yield from self._emitter.store_step(key)
        saving = SaveStep(
            self.history.ref(key), packed, function, emitted=emitted, duration_ms=elapsed_ms(began_s)
        )
        step = yield request(saving)
        self._must_yield, self.history.unread_signals = step.must_yield, step.unread_signals
        self._context.mark_progress()
        return self.history.replay(key, step, types)  # the first run sees what a replay will

    def _emitted(self, value: object) -> tuple[bytes, bytes, Sequence[Key]]:
        """Return the arguments of `Emitter.add`."""
        enclosing: Sequence[Key] = _ENCLOSING.get()
        if RUNNING.get(None) is None and len(self._ending.in_progress) == 1:
            # A thread of a pool does not share the context of the step that uses it.
            enclosing = [key for key in list(self._ending.in_progress) if key.kind == STEP]
        if (suspension := self.suspension) is not None and not enclosing:
            raise type(suspension)(str(suspension), suspension.delay_ms)
        if self._emitter.is_closed:
            raise RuntimeError("ctx.emit: the task has ended; wait for the code that emits before returning")
        try:
            plain = pack_step_value(value, self._types, "the value")
            return (
                plain,
                encrypt(plain, self.history.encryption, "the value", bytes_max=STEP_BYTES_MAX),
                enclosing,
            )
        except TqError as error:
            raise refusal(STREAM, error) from error

    def _emitted_by(self, key: Key) -> bytes:
        step = self.history.saved.get(self.history.stored(key)) if self.history.saved else None
        return b"" if step is None else step.emitted

    def _noting(self, key: Key, wait: Exchange[T]) -> Exchange[T]:
        """Tell the stream whether the run gets past a wait."""
        try:
            outcome = yield from wait
        except EndRun:
            self._emitter.on_blocked(key, _ENCLOSING.get())
            raise
        except Exception:
            self._emitter.on_passed(key)
            raise
        self._emitter.on_passed(key)
        return outcome

    def _must_close_stream(self) -> bool:
        was_closed, self._emitter.is_closed = self._emitter.is_closed, True
        return self._emitter.is_used and not was_closed

    @contextmanager
    def _closing_stream(self) -> Iterator[Exchange[None]]:
        """A task completes only once its values are stored. Any other outcome stands without them."""
        is_waiting = self.suspension is not None and _urgency(self.suspension) == 0
        try:
            yield self._emitter.close(is_waiting=is_waiting)
        except EndRun as end:
            if self._has_returned:
                self.suspension = end.suspension
                raise end.suspension from None
        except (Stopped, TqError):
            if self._has_returned:
                raise
        finally:
            self._emitter.discard()

    def _count_step(self, change: int) -> None:
        if change:
            with self._counting:
                self._steps_in_progress += change
                self._context.mark_in_step(self._steps_in_progress > 0)

    def _suspend(self, end: EndRun) -> Suspended:
        if self._ending.has_begun:  # the outcome is decided
            return end.suspension
        if self.suspension is None or _urgency(end.suspension) > _urgency(self.suspension):
            self.suspension = end.suspension
        return end.suspension

    def _must_withdraw(self) -> bool:
        has_failures = not self._failures.is_empty or bool(self.children.failed)
        return self.suspension is None and has_failures and not self._context.cancelled

    def _report(self, error: BaseException | None) -> None:
        history, suspension = self.history, self.suspension
        history.check_unreached(
            is_cut_short=error is not None if suspension is None else _urgency(suspension) > 0
        )
        if suspension is not None and error is None:
            history.warn(
                "suspension_swallowed",
                f"the task returned although its run had ended ({suspension}), so its result is ignored and"
                " the code after that point ran too early; do not catch BaseException around a wait, and"
                " do not pass return_exceptions=True to asyncio.gather",
            )
        if suspension is None and error is not None:
            history.check_attempt_in_names()
        if suspension is None and error is None and history.unread_signals:
            known = [key for key, step in history.saved.items() if not step.is_awaited]
            unread = [key for key in known if key not in history.reached]
            history.warn(
                "signals_unread",
                f"the task returned with unread signals ({listed(unread) or history.unread_signals}); pass"
                " them to a successor with ctx.forward_signals",
            )


def _urgency(suspension: Suspended) -> int:
    """Rank the reasons for which concurrent branches end a run. A plain wait is 0."""
    return {ReplayFailed: 3, Drained: 2}.get(type(suspension), int(suspension.delay_ms > 0))
