"""The sixth rule: decides whether a run's code fits the saved steps, and parks the task if it does not.

A run is *behind* while it has not reached a step that is `required`.
The program orders the steps of the task's own function, so there a mismatch is certain.
Another branch may only be slower than before. Its steps count if the code has changed, after a bounded wait.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, partial

from tq.app.control import Misconfigured, Mismatched, Suspended
from tq.app.outcomes import decide, is_deliberate
from tq.app.running import RunningTask
from tq.app.steps import digests
from tq.app.steps.branch_waiter import BranchWaiter
from tq.app.steps.exceptions import safe_text
from tq.app.steps.exchanges import EndRun
from tq.app.steps.failure_tracker import contexts, origins
from tq.app.steps.fingerprints import (
    DECLARED,
    DESCRIBED,
    IN_BRANCH,
    IN_HANDLER,
    OPTIONAL,
    StepFingerprint,
)
from tq.app.steps.in_progress import StepsInProgress
from tq.app.steps.keys import Key, patch_checksum
from tq.app.steps.operations import Operation
from tq.app.steps.replay import Replay, listed
from tq.app.steps.required import Required, count_until, last_retry_index_of
from tq.app.steps.task_facts import TaskCall, TaskFacts
from tq.app.steps.value_facts import SCALAR_TYPES, describe_change
from tq.messages.workflows import CALL, COMPENSATION, DONE, SIGNAL, STEP, Step

_QUOTES_NO_VALUE = re.compile(r"cannot (deserialize a value|decrypt)|a value is encrypted with the key")
_ADVICE = 'declare the change with ctx.patched or ctx.renamed; replay="strict" would park the task instead'
_IS_OPTIONAL: ContextVar[bool] = ContextVar("tq_optional_steps", default=False)


@contextmanager
def optional_steps() -> Iterator[None]:
    """See `TaskContext.optional_steps`."""
    outer = _IS_OPTIONAL.get()
    _IS_OPTIONAL.set(True)
    try:
        yield
    finally:
        _IS_OPTIONAL.set(outer)  # `reset` fails if the garbage collector closes the coroutine


class ReplayChecker:
    """Compares one run with the saved steps. Its threads and asyncio tasks may share it.

    mismatch: why the task is to be parked, once that is decided.
    interruption: a drain or an outage that has stopped a branch, which therefore cannot catch up.
    """

    def __init__(
        self,
        context: RunningTask,
        replay: Replay,
        in_progress: StepsInProgress,
        call: TaskCall | None,
        *,
        is_dry: bool,
    ) -> None:
        """is_dry: the run only checks the code, so it is strict and ends before anything new."""
        self.mismatch = ""
        self.interruption: Suspended | None = None
        self.is_dry = is_dry
        self.is_strict = is_dry or (call is not None and call.definition.is_strict)
        self._context = context
        self._replay = replay
        self._call = call
        self._is_first = True
        self._has_warned = self._has_waited_in_function = self._is_cut_short = False
        self._branch_waiter = BranchWaiter(context, in_progress)
        self._outcomes: dict[int, tuple[Exception, Operation]] = {}
        """The exceptions that operations have raised, by id."""
        self._other_arguments: dict[tuple[int, str], str] = {}
        """Mismatches of names that count once the name turns out to be repeated."""

    # Where the run is

    @cached_property
    def _required(self) -> Required:
        assert self._replay.is_loaded, "every operation, and the end of a run, loads the saved steps"
        return Required.of(self._replay)

    @property
    def has_unreplayed_steps(self) -> bool:
        return bool(self._replay.saved) and self._required.everywhere.first() is not None

    @property
    def is_replaying(self) -> bool:
        """Without the strict rules, an earlier run may have left steps behind for good."""
        return self.has_unreplayed_steps and (self.is_strict or not self._replay.is_as_deep)

    @property
    def is_inserting(self) -> bool:
        """Whether an operation that is new here is an optional one among the saved steps."""
        return _IS_OPTIONAL.get() and self.has_unreplayed_steps

    def unreached(self) -> list[Key]:
        return self._required.everywhere.all()

    async def has_passed(self, op: Operation) -> bool:
        """Whether an earlier run went past a `ctx.patched`. Its branch keeps its place meanwhile."""
        if not (self.is_replaying or (self.has_unreplayed_steps and not self._replay.is_certainly_as_deep)):
            return False
        replay, required = self._replay, self._required
        if op.is_in_function and required.in_function.first():
            return True
        if not replay.has_code_changed:
            return False
        while key := required.placed.first():  # if no other branch comes to this outcome, it is this one's
            await op.await_position(replay.saved[key].position)
            await self._await_others(op, partial(replay.has_passed, key), is_patch=True)
            if not replay.has_passed(key):
                return True
        await op.await_start()
        await self._await_others(op, self._is_decided, is_patch=True)
        return self.has_unreplayed_steps

    async def _find_ahead(self, op: Operation) -> Key | None:
        """Return a saved step that the run ought to have reached before it came to `op`, if any."""
        if op.is_in_function and (key := self._required.in_function.first()):
            return key
        if not self._replay.has_code_changed:
            return None
        if self.is_strict:  # a warning must not delay the run
            await self._await_others(op, self._is_decided)
        return self._required.everywhere.first()

    async def _await_others(
        self, op: Operation, is_decided: Callable[[], bool], *, is_patch: bool = False
    ) -> None:
        """Stand by. If another branch was interrupted, nothing follows from it, so this one stops too."""
        await self._branch_waiter.wait(op, is_decided, is_patch=is_patch)
        if (cause := self.interruption) is not None and not is_decided():
            raise EndRun(type(cause)(str(cause), cause.delay_ms))

    def _is_decided(self) -> bool:
        return bool(self.mismatch) or not self.has_unreplayed_steps

    def has_seen_all(self, op: Operation) -> bool:
        """Whether a dry run may end after `op`. Only the next operation can show that a name is repeated."""
        return not self.has_unreplayed_steps and not (self._other_arguments and not op.enclosing)

    # Operations

    def sign(self, op: Operation, fingerprint: StepFingerprint) -> None:
        """Complete what a new operation is to save."""
        replay, key = self._replay, op.key
        if not op.is_in_function:
            fingerprint.flags |= IN_BRANCH
        if _IS_OPTIONAL.get():
            fingerprint.flags |= OPTIONAL
        if (handled := sys.exception()) is not None:  # only the exception of an operation is replayed
            is_replayed = any(map(self._origin_of, contexts(handled)))
            fingerprint.flags |= IN_HANDLER if is_replayed else OPTIONAL
            fingerprint.last_retry_index = last_retry_index_of(replay) if key.kind == SIGNAL else 0
        if "/" in key.name:
            fingerprint.slashes = 1 + key.name.removeprefix(
                op.enclosing[-1].scope if op.enclosing else ""
            ).count("/")
        stored = key
        if (names := replay.names).has_alternative_keys:
            stored, is_own = names.stored(key), names.is_redeclared(key)
            fingerprint.flags |= DECLARED if names.is_declared(key) else 0
            fingerprint.aliases = [
                each[1:] for each in names.alternative_keys(key) if each[1:] != stored[1:] or is_own
            ]
        if stored in replay.saved:
            earlier = replay.fingerprint(stored)
            fingerprint.retried_at_index = max(
                earlier.retried_at_index, count_until(replay, replay.saved[stored].ended_ms)
            )
            fingerprint.confirmed_patches, fingerprint.task = earlier.confirmed_patches, earlier.task
        elif self._is_first and not replay.saved and self._call is not None and not op.enclosing:
            self._is_first, fingerprint.task = False, TaskFacts.of(self._call)
        replay.fingerprints[stored] = fingerprint

    async def check_new(self, op: Operation) -> None:
        """Call before an operation that was not saved has any effect, once other branches have replayed."""
        if self._other_arguments and (text := self._other_arguments.pop(op.key[:2], "")):
            self._report("step_arguments_changed", text)
        is_compared = self.has_unreplayed_steps and not self.is_inserting
        if is_compared and self._replay.stored(op.key) not in self._replay.saved:
            if ahead := await self._find_ahead(op):
                self._report_new(op.key, ahead)
        elif op.key.kind == STEP and is_compared and (skipped := self._find_skipped(op)):
            self._report(
                "replay_mismatch", f"this code starts {op.key} again without reaching the saved {skipped}"
            )
        elif self.is_dry:
            await self._branch_waiter.wait(op, self._is_decided)
        if self.mismatch:  # another branch has found it
            raise EndRun(Mismatched(self.mismatch))
        if self.is_dry:
            self._is_cut_short = True
            raise EndRun(Suspended(f"the check has come to {op.key}"))

    def _find_skipped(self, op: Operation) -> Key | None:
        """Return a step that the run has left out before a withdrawn one. None after that is required."""
        is_withdrawn = not self._replay.saved[self._replay.stored(op.key)].is_cancelled
        is_compared = op.is_in_function and (self.is_strict or self._replay.has_code_changed)
        return self._required.in_function.first() if is_withdrawn and is_compared else None

    def _report_new(self, key: Key, ahead: Key) -> None:
        other_kind = key._replace(kind={STEP: CALL, CALL: STEP}.get(key.kind, -1))
        if other_kind in self._replay.saved and not self._replay.has_passed(other_kind):
            text = f"this code starts {key}, which was saved as {other_kind}"
        else:
            verb = "waits for" if key.kind == SIGNAL else "starts"
            text = f"this code {verb} {key}, which is new, before it reaches the saved {ahead}"
            text += self._describe_missing_patch()
        if self.is_strict or not self._has_warned:
            self._report("replay_mismatch", text)

    def _describe_missing_patch(self) -> str:
        """After a rollback, the cause is a patched branch that newer code has taken."""
        replay = self._replay
        ahead = self._required.everywhere.first()
        follows = () if ahead is None else replay.fingerprint(ahead).confirmed_patches
        missing = (key for key in replay.saved if follows and key not in replay.reached)
        marker = next((key for key in missing if patch_checksum(key) in follows), None)
        return "" if marker is None else f", which follows {marker.name!r} of newer code"

    def check_saved(self, op: Operation, saved: Step, functions: tuple[str, ...], arguments: bytes) -> None:
        """Call before a step or call gets what was saved. functions: its own, and any earlier names."""
        replay, key = self._replay, op.key
        stored = replay.stored(key)
        fingerprint = replay.fingerprint(stored)
        if self._other_arguments and (text := self._other_arguments.pop(key[:2], "")):
            self._report("step_arguments_changed", text)
        is_declared = replay.names.is_declared(key) or bool(fingerprint.flags & DECLARED)
        function = saved.function or fingerprint.function
        if function and functions[0] and function not in functions and stored.kind == key.kind:
            text = f"{key} was saved by {function}, so {functions[0]} is not called"
            if not is_declared:
                self._report(
                    "step_function_changed", text, "if this is a new step, give it a name of its own"
                )
            elif stored != key:
                replay.warn(
                    "step_function_changed", f"{text}; if this is a new step, give it a name of its own"
                )
        elif not is_declared and digests.differ(fingerprint.arguments, arguments):
            text = f"{key} was saved for other arguments, so it would get the result of other work"
            if key.kind == CALL or key.occurrence > 1 or stored._replace(occurrence=2) in replay.saved:
                self._report("step_arguments_changed", text)
            else:
                self._other_arguments[key[:2]] = text

    def check_value(self, key: Key, value: object) -> None:
        """Call before the code gets a result that an earlier run saved."""
        if type(value) in SCALAR_TYPES or not self._replay.has_code_changed:
            return
        stored = self._replay.stored(key)
        fingerprint = self._replay.fingerprint(stored)
        if change := describe_change(value, fingerprint.facts, self._replay.encryption):
            text = f"the saved value of {key} does not fit its class: {change}"
            if fingerprint.flags & DESCRIBED:
                self._report("step_value_changed", text, "keep the earlier class until its tasks have ended")
            else:  # it may not have fitted when it was saved either
                self._replay.warn("step_value_changed", text)

    def check_signal(self, key: Key, received: str, *, is_name_returned: bool) -> None:
        """Call if a wait has received a signal that this code does not name. Only a `select` tells it so."""
        text = f"{key} has received {received!r}, which this code does not wait for"
        if not is_name_returned:
            raise self._parking(text)
        self._report("replay_mismatch", text)

    def check_inside(self, op: Operation) -> None:
        """Call before a step's result is saved, since no later run comes to the steps inside it then."""
        replay = self._replay
        if not (self.is_strict and replay.has_steps_inside(op.key)):
            return
        everywhere, in_function, _ = self._required
        inside = set(replay.inside([op.key]))
        required = everywhere if replay.has_code_changed else in_function
        if left := [key for key in required.all() if key in inside]:
            raise self._parking(f"{op.key} returns without reaching the saved {listed(left)}")

    def check_no_signal_dropped(self) -> None:
        """Call before the task drops its steps."""
        saved = self._replay.saved
        if keys := [key for key in self.unreached() if (key.kind, saved[key].state) == (SIGNAL, DONE)]:
            raise self._parking(f"this code continues as new without reading the received {listed(keys)}")

    def check_task(self) -> None:
        """Call once the saved steps are loaded."""
        replay, call = self._replay, self._call
        saved = next((each.task for each in list(replay.fingerprints.values()) if each.task), None)
        if not (saved and replay.has_code_changed) or call is None or call.problem:
            return
        facts = TaskFacts(*saved[: len(TaskFacts._fields)])  # type: ignore[arg-type]
        if change := facts.describe_change(call):
            self._report("task_arguments_changed", f"the saved arguments do not fit: {change}")
        if facts.options != TaskFacts.of(call).options:
            delivery = self._context.delivery
            replay.warn(
                "task_options_changed",
                f"its declared queue or timeout has changed, but this task keeps the queue {delivery.queue!r}"
                f" and {delivery.timeout_ms / 1000:g} s; serve that queue until such tasks have ended, and"
                " call ctx.extend for more time",
            )

    async def check_wait(self, op: Operation) -> None:
        """Call before an open wait ends the run."""
        self._has_waited_in_function |= op.is_in_function
        if self.is_strict and self.has_unreplayed_steps and not self.mismatch:
            await self._find_ahead(op)

    def note_outcome(self, op: Operation, error: Exception) -> None:
        """Note that an operation, or the innermost of several, has raised this."""
        self._outcomes.setdefault(id(error), (error, op))

    def _origin_of(self, error: BaseException) -> Operation | None:
        return next(
            (self._outcomes[id(each)][1] for each in origins(error) if id(each) in self._outcomes), None
        )

    def _report(self, event: str, text: str, advice: str = "") -> None:
        """End the run under the strict rules, or else warn."""
        if self.is_strict:
            raise self._parking(text)
        self._has_warned = True
        self._replay.warn(event, f"{text}; {advice or _ADVICE}")

    def _parking(self, text: str) -> EndRun:
        self.mismatch = self.mismatch or text
        return EndRun(Mismatched(self.mismatch))

    # The end of the run

    def check_end(self, *, has_returned: bool) -> None:
        """Call when the function has returned, or a wait has ended the run."""
        if self.mismatch or self._is_cut_short or not self.has_unreplayed_steps:
            return
        everywhere, in_function, _ = self._required
        is_ordered = has_returned or self._has_waited_in_function
        left = everywhere.all() if self._replay.has_code_changed else in_function.all() * is_ordered
        text = f"this code {'returns' if has_returned else 'waits'} without reaching the saved {listed(left)}"
        text += self._describe_missing_patch()
        if left and self.is_strict:
            self.mismatch = text
        elif left and self._replay.has_code_changed and not (self._has_warned or self._replay.has_new_steps):
            self._replay.warn("step_not_reached", f"{text}; {_ADVICE}")

    def check_error(self, error: BaseException) -> None:
        """Call when the function has raised, or could not be called."""
        replay, call = self._replay, self._call
        if self.mismatch:
            return
        is_secret = replay.encryption is not None and replay.encryption.encrypts_errors
        if (
            call is not None
            and (replay.saved or replay.has_begun)
            and (problem := call.describe_problem(error))
        ):
            is_withheld = is_secret and call.problem and not _QUOTES_NO_VALUE.match(call.problem)
            self.mismatch = "this code cannot read the saved arguments" + f": {problem}" * (not is_withheld)
            return
        if isinstance(fault := decide(error).error, Misconfigured) and self._would_compensate():
            self.mismatch = "the worker is misconfigured" + f": {fault}".partition("\n")[0] * (not is_secret)
            return
        has_gone_on = self._context.has_progressed and not self.is_strict
        if (
            is_deliberate(error, None if call is None else call.definition)
            or has_gone_on
            or not self.is_replaying
            or (ahead := self._find_missed(error)) is None
        ):
            return
        message = "" if is_secret else safe_text(error).partition("\n")[0]
        raised = f"{type(error).__name__}: {message}".removesuffix(": ")
        self.mismatch = f"before the saved {ahead}, this code raises {raised}"

    def _would_compensate(self) -> bool:
        """With `max_retries=0` it does not count, because parking would repeat a failed call."""
        keys = [*self._replay.saved, *self._replay.reached]
        has_compensation = any(key.kind == COMPENSATION for key in keys) or any(
            each.compensation for each in list(self._replay.fingerprints.values())
        )
        return has_compensation and self._context.delivery.max_retries != 0

    def _find_missed(self, error: BaseException) -> Key | None:
        """Return a saved step that the run would have reached, had its code fitted."""
        everywhere, in_function, _ = self._required
        # Workers of 0.4.0 recorded no code, and upgrading tq alone must not turn a failure into parking.
        is_earlier_code_known = self._replay.has_begun
        has_changed = self._replay.has_code_changed and (is_earlier_code_known or self.is_strict)
        origin = self._origin_of(error)
        if origin is None:
            return everywhere.first() if has_changed else in_function.first() if self.is_strict else None
        if has_changed and origin.key.kind == STEP:  # its own code may have raised before its saved steps
            inside = set(self._replay.inside([origin.key]))
            if key := next((each for each in everywhere.all() if each in inside), None):
                return key
        if origin.was_called and not (self.is_strict or self._context.delivery.max_retries):
            return None  # parking would repeat a failed call, which max_retries=0 never does
        is_certain = self.is_strict and origin.is_in_function
        return in_function.first() if has_changed or is_certain else None
