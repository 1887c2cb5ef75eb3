"""What earlier runs of a task saved, how far this run has followed it, and where the two disagree."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import cached_property, partial
from itertools import islice
from typing import Any

from tq.app.control import ReplayFailed
from tq.app.running import RunningTask
from tq.app.steps.exchanges import BestEffort, EndRun, Exchange, request
from tq.app.steps.fingerprints import PATCH_ANSWER, StepFingerprint
from tq.app.steps.keys import Key
from tq.app.steps.names import Names, scopes_of
from tq.app.steps.transfers import transfer
from tq.app.values.classes import UNKNOWN_FIELDS, ValueTypes
from tq.app.values.encryption import decrypt
from tq.app.values.serialization import pack_step_value, unpack_result
from tq.app.values.stored import ValueOwner, from_stored, is_large, size_limit, to_stored
from tq.errors import BadRequest
from tq.limits import FAILED_STEPS_MAX, STEP_BYTES_MAX, STEPS_MAX
from tq.messages.workflows import (
    CALL,
    COMPENSATION,
    SIGNAL,
    STEP,
    TIMED_OUT,
    WAITING,
    LoadSteps,
    Step,
    StepRef,
)

WARNINGS_MAX = 20
"""Warnings of one kind per run."""
LISTED_MAX = 5
"""Steps that a warning names."""
CONFIRMED_PATCHES_MAX = 64
"""Answers of `ctx.patched` that one step makes final. The next steps take any others."""
_NO_FINGERPRINT = StepFingerprint()


class Replay:
    """The steps of one run. Its threads and asyncio tasks may share it.

    encryption, offload: the keys and the object store of the saved values. bytes_max: the limit of one.
    saved: the steps of earlier runs, oldest first, once `is_loaded`. `history` also has unread signals.
    reached: the steps that this run has come to, in order and under their saved names.
    fingerprints: those of the saved steps and of the new ones, under their saved names.
    followed, unfollowed: the true answers of `ctx.patched` after which an earlier run saved a step, and
    those of this run after which none has been; see `StepFingerprint.confirmed_patches`.
    has_code_changed, has_begun: see `StepPage`. count: about how many steps the task has.
    unread_signals: how many signals the task has not asked for, as of the broker's last reply.
    last_position: that of the outcome that the code got last.
    furthest_position: the highest that the code has got, or at which an operation was held back.
    """

    def __init__(self, context: RunningTask, app: ValueOwner) -> None:
        self.encryption, self.offload = app.encryption, app.offload
        self._offloader = app._offloader
        self.bytes_max = size_limit(app, STEP_BYTES_MAX)
        self.saved: dict[Key, Step] = {}
        self.history: Sequence[Step] = ()
        self.is_loaded = not context.delivery.saved_steps
        self.reached: dict[Key, None] = {}
        self.names = Names(self.saved, self.reached)
        self.stored = self.names.stored
        self.fingerprints: dict[Key, StepFingerprint] = {}
        self.confirmed_patches: set[int] = set()
        self.unconfirmed_patches: list[int] = []
        self.has_code_changed = self.has_begun = False
        self.count = self.unread_signals = self.last_position = self.furthest_position = 0
        self._context = context
        self._task_id, self._token = context.delivery.task_id, context.delivery.token
        self._skipped_scopes: set[str] = set()
        self._inside: Counter[str] = Counter()
        """The number of saved steps by scope."""
        self._aliases: dict[str, list[Key]] = {}
        """Those of each saved step and of the steps inside it, by its scope."""
        self._positions: list[int] = []
        self._highest_position = self._highest_depth = self._replayed = self._added = 0
        self._failed_before: tuple[str, ...] = ()
        """The names of the steps that the last failed attempt started and did not save."""
        self._unsaved: dict[str, None] = {}
        """The same for this attempt."""
        self._warned: dict[str, set[str]] = {}

    # Naming

    def number(self, kind: int, name: str, outer: Key | None = None) -> Key:
        """Count a use of a name. Raises BadRequest if it is invalid, before the step has any effect."""
        key = self.names.number(kind, name, outer)
        while self._skipped_scopes and self._is_taken(key, outer):
            key = self.names.number(kind, name, outer)
        return key

    def _is_taken(self, key: Key, outer: Key | None) -> bool:
        """Whether a name with a slash is also the full name of a step inside one that this run has skipped.

        The scopes around it do not count: a call or signal that was skipped may have the same name as one.
        """
        around = len(outer.scope) if outer else 0
        scopes = self._scopes_of(key) if self.fingerprint(key).slashes else ()
        return any(len(scope) > around and scope in self._skipped_scopes for scope in scopes)

    def fingerprint(self, stored: Key) -> StepFingerprint:
        return self.fingerprints.get(stored, _NO_FINGERPRINT)

    def ref(self, key: Key) -> StepRef:
        return StepRef(self._task_id, self._token, *self.stored(key)[1:])

    def fingerprinted_ref(self, key: Key) -> StepRef:
        return self.ref(key)._replace(signature=self.fingerprint(self.stored(key)).pack())

    def new_ref(self, key: Key, emitted_before: bytes = b"") -> StepRef:
        """Like `fingerprinted_ref`, for a step that is about to be saved."""
        self._added += 1
        self.count += 1
        if self.count == STEPS_MAX // 2:
            self.warn(
                "many_steps",
                f"the task has {self.count:,} of the {STEPS_MAX:,} steps that it may have, and every run"
                " replays them all; call ctx.continue_as_new in a long loop",
            )
        depth = self._replayed + self._added if self._replayed < len(self.saved) else 0
        stored = self.stored(key)
        fingerprint = self.fingerprints.get(stored)
        if fingerprint is not None and self.saved:
            fingerprint.moved_steps = self.names.moved_into(key)
        if fingerprint is not None and self.unconfirmed_patches and key.kind != COMPENSATION:
            fingerprint.confirmed_patches = (
                *fingerprint.confirmed_patches,
                *self.unconfirmed_patches[-CONFIRMED_PATCHES_MAX:],
            )
        packed = b"" if fingerprint is None else fingerprint.pack()
        return StepRef(
            self._task_id, self._token, stored.name, stored.occurrence, depth, emitted_before, packed
        )

    def on_saved(self, ref: StepRef) -> None:
        self._unsaved.pop(ref.name, None)
        if self.unconfirmed_patches and ref.signature:
            follows = StepFingerprint.unpack(ref.signature).confirmed_patches
            self.unconfirmed_patches = [each for each in self.unconfirmed_patches if each not in follows]
        if not ref.depth or ref.depth > self._highest_depth or ref.name in self._failed_before:
            self._context.mark_progress()

    def failed_steps(self) -> tuple[str, ...]:
        """Return the `SettleItem.failed_steps` of this attempt, should it fail now. Thread-safe."""
        return tuple(self._unsaved)[:FAILED_STEPS_MAX]

    # Replaying

    def load(self) -> Exchange[None]:
        steps = [] if self.is_loaded else (yield from self.read())
        if self.is_loaded:  # another branch may have been faster
            return
        for step in steps:
            if step.is_awaited:
                self._add_saved(Key(step.kind, step.name, step.occurrence), step)
        self.history, self.count = steps, len(self.saved)
        self.unread_signals = len(steps) - len(self.saved)
        self._positions = sorted(step.position for step in steps if step.position)
        self._highest_position = max(self._positions, default=0)
        self.is_loaded = True

    def _add_saved(self, key: Key, step: Step) -> None:
        self.saved[key] = step
        fingerprint = _NO_FINGERPRINT
        if step.signature:
            fingerprint = self.fingerprints[key] = StepFingerprint.unpack(step.signature)
            self.confirmed_patches.update(fingerprint.confirmed_patches)
            if fingerprint.aliases:
                self.names.add_aliases(key, fingerprint)
                for scope in (key.scope, *self._scopes_of(key)):
                    self._aliases.setdefault(scope, []).extend(
                        Key(key.kind, *each) for each in fingerprint.aliases
                    )
        if fingerprint.flags & PATCH_ANSWER:  # code without the call gets as deep
            self._replayed += 1
        elif "/" in key.name:
            self._inside.update(self._scopes_of(key))

    def read(self) -> Exchange[list[Step]]:
        """Return the steps as the broker has them now."""
        steps: list[Step] = []
        while True:
            page = yield request(LoadSteps(self._task_id, self._token, len(steps), replays_failures=True))
            steps += page.steps
            if len(steps) >= page.total or not page.steps:
                self._highest_depth = page.depth
                self._failed_before = page.failed_steps
                self.has_code_changed, self.has_begun = page.has_code_changed, page.has_begun
                return steps

    def reach(self, key: Key) -> Step | None:
        """Note that the run has come to a step, and return it if it is saved."""
        key = self.stored(key)
        self.reached[key] = None
        step = self.saved.get(key)
        self._replayed += step is not None and not self.fingerprint(key).flags & PATCH_ANSWER
        return step

    def start(self, key: Key) -> None:
        """Note that the run calls a step's function."""
        stored = self.stored(key)
        self.reached[stored] = None
        self._unsaved[stored.name] = None

    def skip_inside(self, key: Key) -> None:
        """Note that this run has no reason to reach the steps inside a step."""
        moved_steps = [Key(*each) for each in self.fingerprint(self.stored(key)).moved_steps]
        if self._inside or self._aliases or moved_steps:
            moved = {each.scope for each in moved_steps}
            scopes = moved | {each.scope for each in self.names.alternative_keys(key)}
            self.names.moved_from.update(moved)
            self.names.take(
                [*moved_steps, *(alias for scope in scopes for alias in self._aliases.get(scope, ()))]
            )
            self._skipped_scopes.update(scopes)
            self._replayed += sum(self._inside[scope] for scope in scopes)

    def has_steps_inside(self, key: Key) -> bool:
        return bool(self._inside) and any(
            self._inside[each.scope] for each in self.names.alternative_keys(key)
        )

    def has_passed(self, key: Key) -> bool:
        """Whether the run has come to a saved step, to one around it, or to one that was inside it."""
        return key in self.reached or self._is_skipped(key) or key.scope in self.names.moved_from

    def inside(self, keys: Sequence[Key]) -> list[Key]:
        """Return the saved steps that are inside these."""
        scopes = {each.scope for key in keys for each in self.names.alternative_keys(key)}
        return [key for key in self.saved if not scopes.isdisjoint(self._scopes_of(key))] if scopes else []

    def names_in(self, scope: str) -> list[str]:
        """See `TaskContext.asaved_steps`. In `saved`, a retried step keeps the place of its first try."""
        steps = [
            step
            for key, step in self.saved.items()
            if key.name.startswith(scope)
            and ((key.kind, step.state) != (STEP, WAITING) or step.is_cancelled)
            and not self.is_inside_saved(key)
        ]
        steps.sort(key=lambda step: step.ended_ms or step.created_ms)
        return [step.name.removeprefix(scope) for step in steps]

    def is_inside_saved(self, key: Key) -> bool:
        """Whether a step around this one has an outcome."""
        return any(scope in self._saved_scopes for scope in self._scopes_of(key))

    @cached_property
    def _saved_scopes(self) -> set[str]:
        return {key.scope for key, step in self.saved.items() if key.kind == STEP and step.state != WAITING}

    def _is_skipped(self, key: Key) -> bool:
        return not self._skipped_scopes.isdisjoint(self._scopes_of(key))

    def _scopes_of(self, key: Key) -> list[str]:
        return scopes_of(key.name, self.fingerprint(key).slashes)

    @property
    def is_as_deep(self) -> bool:
        """Whether the run has replayed as many steps as the one that got furthest."""
        return self._replayed >= self._highest_depth

    @property
    def is_certainly_as_deep(self) -> bool:
        """The broker adds the step of a `compensate=`, so the depth of the other runs may not include it."""
        return self._replayed >= min(self._highest_depth + self._added_by_broker, len(self.saved))

    @cached_property
    def _added_by_broker(self) -> int:
        return sum(key.kind == COMPENSATION and key.name.endswith("/compensation") for key in self.saved)

    @property
    def has_new_steps(self) -> bool:
        return any(key not in self.saved for key in list(self.reached))

    @property
    def has_backlog(self) -> bool:
        """Whether the run may still get a saved outcome or a waiting signal."""
        return self.unread_signals > 0 or self._replayed < len(self.saved)

    @property
    def has_positions(self) -> bool:
        return self._highest_position > 0

    @property
    def first_new_position(self) -> int:
        return self._positions[-1] + 1 if self._positions else 1

    def pass_position(self, position: int) -> None:
        self.last_position, self.furthest_position = position, max(position, self.furthest_position)

    def new_position(self) -> int:
        self._highest_position += 1
        return self._highest_position

    def is_next(self, position: int) -> bool:
        """Whether no saved outcome lies between the last one that the code got and this position."""
        return bisect_right(self._positions, self.last_position) >= bisect_right(
            self._positions, position - 1
        )

    def unreached(self) -> list[Key]:
        """Return the saved steps that this run has not come to, oldest first."""
        return [
            key
            for key, step in self.saved.items()
            if (key.kind, step.state) != (STEP, WAITING)
            and not (self.fingerprint(key).flags & PATCH_ANSWER or self.has_passed(key))
        ]

    def pack(self, value: object, types: ValueTypes, what: str) -> tuple[bytes, bytes]:
        """Return a value as serialized and as stored. The second is empty if it needs `upload`."""
        plain = pack_step_value(value, types, what, self.bytes_max)
        if self.offload is None and self.encryption is None:
            return plain, plain
        return plain, b"" if is_large(plain, self) else to_stored(plain, self, what, bytes_max=STEP_BYTES_MAX)

    def upload(self, key: Key, value: bytes) -> Exchange[bytes]:
        """Offload a large value, and return its reference."""
        return transfer(key, partial(to_stored, value, self, "the value", self._context))

    def download(self, key: Key, value: bytes) -> Exchange[bytes]:
        """Return a value that has references as it was serialized."""

        def restore() -> bytes:
            try:
                return from_stored(value, self, self._context)
            except BadRequest as error:
                raise unreadable(key, error) from None

        return transfer(key, restore)

    def decode(
        self, key: Key, value: bytes, types: ValueTypes, unpack: Callable[[bytes, ValueTypes], Any]
    ) -> Any:
        """Decode a saved value, and warn of fields that its classes no longer have. Raises BadRequest."""
        problems: list[str] = []
        collecting = UNKNOWN_FIELDS.set(problems)
        try:
            return unpack(decrypt(value, self.encryption), types) if value else None
        finally:
            UNKNOWN_FIELDS.reset(collecting)
            for problem in problems:
                self.warn("step_value_changed", f"{key}: {problem}")

    def saved_value(
        self,
        key: Key,
        step: Step,
        types: ValueTypes,
        unpack: Callable[[bytes, ValueTypes], Any] = unpack_result,
    ) -> Any:
        """Like `decode`, but parks the task, because another worker's code may fit the value."""
        try:
            return self.decode(key, step.value or b"", types, unpack)
        except BadRequest as error:
            raise unreadable(key, error) from None

    # Warnings

    def warn(self, event: str, text: str) -> None:
        warned = self._warned.setdefault(event, set())
        if text not in warned and len(warned) < WARNINGS_MAX:
            warned.add(text)
            self._context.logger.warning(event, f"{self._context.delivery.task_type}: {text}")

    def check_unreached(self, required: Callable[[], Collection[Key]], *, is_cut_short: bool) -> None:
        """Warn if the run began a new step and left out a saved one, which is how a rename looks."""
        new = [key for key in list(self.reached) if key not in self.saved] if self.saved else []
        if not new:
            return
        left = [key for key in self.unreached() if (key.kind, self.saved[key].state) != (SIGNAL, TIMED_OUT)]
        expected = set(required())
        left = [key for key in left if key in expected or key.kind == COMPENSATION]
        # A compensation stays registered, so it is repeated only if a new one has the same task.
        undoing = {self.fingerprint(key).function for key in new if key.kind == COMPENSATION}
        undoing |= {""} if undoing else set()
        left = [key for key in left if key.kind != COMPENSATION or self.fingerprint(key).function in undoing]
        if is_cut_short:  # it might have come to the steps after the last one that it reached
            position = {key: number for number, key in enumerate(self.saved)}
            last = max(position.get(key, -1) for key in list(self.reached))
            left = [key for key in left if position[key] < last]
        if left:
            unsaved = " (a step also runs again if its failure was not saved, as below cluster version 3)"
            self.warn(
                "step_not_reached",
                f"this run started {listed(new)} and never reached the saved {listed(left)}, so work may have"
                " been repeated; if a step was renamed, declare it with ctx.renamed(old, to=new)"
                + unsaved
                * (not self.has_code_changed),
            )

    def check_depth(self) -> None:
        """Call when a run fails. Explain why the steps that it saved are not progress."""
        new = [key for key in list(self.reached) if key not in self.saved]
        is_stuck = new and self._added and not self._context.has_progressed
        if is_stuck and not self.has_code_changed and self.unreached():
            self.warn(
                "step_named_after_attempt",
                f"{listed(new)} only took the place of steps that this run did not replay, as when a name has"
                " the attempt in it, so the count of failures is not reset; give each step a fixed name",
            )

    def check_retry(self) -> None:
        """Call when a run fails without having called a step. Name the saved outcomes that led there."""
        results = [key for key in list(self.reached) if key.kind in (STEP, CALL, SIGNAL)]
        results = [key for key in results if not self.fingerprint(key).flags & PATCH_ANSWER]
        if results and self._context.delivery.attempt > 1 and not (self._added or self.has_new_steps):
            self.warn(
                "retry_without_progress",
                "this run only replayed saved steps and failed, so a retry will too if they decide it;"
                f" the last are {listed(results[-LISTED_MAX:])}; to run a step and those after it again,"
                " use `tq-admin retry ID --from-step NAME`",
            )

    def check_progress(self, *, has_called_step: bool) -> None:
        """Call when a run ends with a snooze. Warn if the last thing that it got was a saved outcome."""
        results = [key for key in list(self.reached) if key.kind in (STEP, CALL, SIGNAL)]
        last = self.saved.get(results[-1]) if results and self._context.delivery.attempt > 1 else None
        if last is None or self._added or last.state == WAITING:
            return
        if last.state == TIMED_OUT and last.kind == SIGNAL:
            advice = "wait with ctx.wait_for_signal, or poll in a loop with ctx.sleep"
        elif not has_called_step:
            advice = "raise Snooze inside the step, or repeat it in a loop with ctx.sleep"
        else:
            return
        self.warn(
            "snooze_without_progress",
            f"this run replayed the saved outcome of {results[-1]} and snoozed; if that outcome is why, every"
            f" run will, so {advice}",
        )

    def warn_of_unread_signals(self) -> Exchange[None]:
        page = yield BestEffort(request(LoadSteps(self._task_id, self._token)))
        unread = [Key(SIGNAL, step.name, 1) for step in (page.steps if page else ()) if not step.is_awaited]
        self.warn(
            "signals_unread",
            f"the task returned with unread signals ({listed(unread) or self.unread_signals}); call"
            " ctx.continue_as_new to keep them, or pass them to a successor with ctx.forward_signals",
        )


def unreadable(key: Key, error: BadRequest) -> EndRun:
    return EndRun(ReplayFailed(f"this worker cannot read the saved {key}: {error.text}"))


def listed(keys: Sequence[Key]) -> str:
    more = f" and {len(keys) - LISTED_MAX:,} more" if len(keys) > LISTED_MAX else ""
    return ", ".join(map(str, islice(keys, LISTED_MAX))) + more
