"""What earlier runs of a task saved, how far this run has followed it, and where the two disagree."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import count, islice
from typing import Any

from tq.app.control import ReplayFailed, mark_final
from tq.app.running import RunningTask
from tq.app.steps.exchanges import BestEffort, EndRun, Exchange, request
from tq.app.steps.keys import Key, refusal
from tq.app.steps.transfers import transfer
from tq.app.values.classes import UNKNOWN_FIELDS, ValueTypes
from tq.app.values.encryption import decrypt
from tq.app.values.serialization import pack_step_value, unpack_result
from tq.app.values.stored import ValueOwner, from_stored, is_large, size_limit, to_stored
from tq.errors import BadRequest
from tq.limits import FAILED_STEPS_MAX, STEP_BYTES_MAX, STEPS_MAX
from tq.messages.workflows import CALL, SIGNAL, STEP, TIMED_OUT, WAITING, LoadSteps, SaveStep, Step, StepRef
from tq.protocol.validate import check_request
from tq.task import NAME_CHARS_MAX

WARNINGS_MAX = 20
"""Warnings of one kind per run."""
LISTED_MAX = 5
"""Steps that a warning names."""


class Replay:
    """The steps of one run. Its threads and asyncio tasks may share it.

    encryption, offload: the keys and the object store of the saved values. bytes_max: the limit of one.
    saved: the steps of earlier runs, oldest first, once `is_loaded`. Unread signals are not among them.
    reached: the steps that this run has come to, in order and under their saved names.
    unread_signals: how many signals the task has not asked for, as of the broker's last reply.
    last_position: that of the outcome that the code got last.
    furthest_position: the highest that the code has got, or at which an operation was held back.
    """

    def __init__(self, context: RunningTask, app: ValueOwner) -> None:
        self.encryption, self.offload = app.encryption, app.offload
        self.bytes_max = size_limit(app, STEP_BYTES_MAX)
        self.saved: dict[Key, Step] = {}
        self.is_loaded = not context.delivery.saved_steps
        self.reached: dict[Key, None] = {}
        self.unread_signals = self.last_position = self.furthest_position = 0
        self._context = context
        self._task_id, self._token = context.delivery.task_id, context.delivery.token
        self._uses: dict[tuple[int, str], Iterator[int]] = {}
        self._earlier_names: dict[str, dict[str, None]] = {}
        self._earlier_keys: dict[Key, list[Key]] = {}
        self._skipped: list[Key] = []
        self._inside: Counter[str] = Counter()
        """The number of saved steps by scope."""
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
        if not isinstance(name, str):
            raise mark_final(BadRequest(f"the first argument is the step's name, not {name!r:.80}"))
        full_name = name if outer is None else outer.scope + name
        # setdefault and next are atomic, so threads need no lock.
        key = Key(kind, full_name, next(self._uses.setdefault((kind, full_name), count(1))))
        # The full check is slow, so plainly valid keys skip it.
        if not (0 < len(full_name) <= NAME_CHARS_MAX and name.isprintable() and key.occurrence <= STEPS_MAX):
            try:
                check_request(SaveStep(self.ref(key)))
            except BadRequest as error:
                raise refusal(key, error) from None
        if self._earlier_names:
            scopes = [""] if outer is None else [each.scope for each in self._spellings(outer)]
            names = (name, *(() if kind == SIGNAL else self._earlier_names.get(name, ())))
            self._earlier_keys[key] = [key._replace(name=scope + each) for scope in scopes for each in names]
        return key

    def rename(self, old: str, new: str) -> None:
        if not all(isinstance(name, str) and 0 < len(name) <= NAME_CHARS_MAX for name in (old, new)):
            problem = f"renamed({old!r:.80}, to={new!r:.80}): a name has 1 to {NAME_CHARS_MAX} characters"
            raise mark_final(BadRequest(problem))
        self._earlier_names.setdefault(new, {})[old] = None

    def stored(self, key: Key) -> Key:
        """Return the key under which a step is saved, which may have an earlier name."""
        if not self._earlier_keys:
            return key
        return next((each for each in self._spellings(key) if each in self.saved), key)

    def ref(self, key: Key) -> StepRef:
        return StepRef(self._task_id, self._token, self.stored(key).name, key.occurrence)

    def new_ref(self, key: Key, emitted_before: bytes = b"") -> StepRef:
        """Like `ref`, for a step that is about to be saved."""
        self._added += 1
        depth = self._replayed + self._added if self._replayed < len(self.saved) else 0
        name = self.stored(key).name if self._earlier_keys else key.name
        return StepRef(self._task_id, self._token, name, key.occurrence, depth, emitted_before)

    def on_saved(self, ref: StepRef) -> None:
        self._unsaved.pop(ref.name, None)
        if not ref.depth or ref.depth > self._highest_depth or ref.name in self._failed_before:
            self._context.mark_progress()

    def failed_steps(self) -> tuple[str, ...]:
        """Return the `SettleItem.failed_steps` of this attempt, should it fail now. Thread-safe."""
        return tuple(self._unsaved)[:FAILED_STEPS_MAX]

    def _spellings(self, key: Key) -> list[Key]:
        return self._earlier_keys.get(key) or [key]

    # Replaying

    def load(self) -> Exchange[None]:
        steps = [] if self.is_loaded else (yield from self.read())
        if self.is_loaded:  # another branch may have been faster
            return
        self.saved = {Key(step.kind, step.name, step.occurrence): step for step in steps if step.is_awaited}
        self.unread_signals = sum(not step.is_awaited for step in steps)
        self._inside = Counter(
            scope for key in self.saved if "/" in key.name for scope in _scopes_of(key.name)
        )
        self._positions = sorted(step.position for step in steps if step.position)
        self._highest_position = max(self._positions, default=0)
        self.is_loaded = True

    def read(self) -> Exchange[list[Step]]:
        """Return the steps as the broker has them now."""
        steps: list[Step] = []
        while True:
            page = yield request(LoadSteps(self._task_id, self._token, len(steps), replays_failures=True))
            steps += page.steps
            if len(steps) >= page.total or not page.steps:
                self._highest_depth = page.depth
                self._failed_before = page.failed_steps
                return steps

    def reach(self, key: Key) -> Step | None:
        """Note that the run has come to a step, and return it if it is saved."""
        key = self.stored(key)
        self.reached[key] = None
        self._replayed += key in self.saved
        return self.saved.get(key)

    def start(self, key: Key) -> None:
        """Note that the run calls a step's function."""
        stored = self.stored(key) if self._earlier_keys else key
        self.reached[stored] = None
        self._unsaved[stored.name] = None

    def skip_inside(self, key: Key) -> None:
        """Note that this run has no reason to reach the steps inside a step."""
        self._skipped.append(key)
        if self._inside:
            self._replayed += self._inside[self.stored(key).scope]

    def has_steps_inside(self, key: Key) -> bool:
        return bool(self._inside) and any(self._inside[each.scope] for each in self._spellings(key))

    def has_passed(self, key: Key) -> bool:
        """Whether the run has come to a step, or to one that it is inside."""
        return key in self.reached or not self._skipped_scopes().isdisjoint(_scopes_of(key.name))

    def inside(self, keys: Sequence[Key]) -> list[Key]:
        """Return the saved steps that are inside these."""
        scopes = {each.scope for key in keys for each in self._spellings(key)}
        return [key for key in self.saved if not scopes.isdisjoint(_scopes_of(key.name))] if scopes else []

    def _skipped_scopes(self) -> set[str]:
        return {each.scope for key in list(self._skipped) for each in self._spellings(key)}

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
        left = [
            key
            for key, step in self.saved.items()
            if key not in self.reached and (key.kind, step.state) != (STEP, WAITING)
        ]
        scopes = self._skipped_scopes() if left else set()
        return [key for key in left if scopes.isdisjoint(_scopes_of(key.name))]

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
        """Like `decode`, but fails the attempt, because another worker's code may fit the value."""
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

    def check_function(self, key: Key, saved: str, function: str) -> None:
        if saved and function and saved != function:
            self.warn(
                "step_function_changed",
                f"{key} was saved by {saved}, so {function} is not called; if this is a new step, give it a"
                " name of its own",
            )

    def check_unreached(self, *, is_cut_short: bool) -> None:
        """Warn if the run began a new step and left out a saved one, which is how a rename looks."""
        new = [key for key in list(self.reached) if key not in self.saved] if self.saved else []
        if not new:
            return
        left = [key for key in self.unreached() if (key.kind, self.saved[key].state) != (SIGNAL, TIMED_OUT)]
        if is_cut_short:  # it might have come to the steps after the last one that it reached
            position = {key: number for number, key in enumerate(self.saved)}
            last = max(position.get(key, -1) for key in list(self.reached))
            left = [key for key in left if position[key] < last]
        if left:
            self.warn(
                "step_not_reached",
                f"this run started {listed(new)} and never reached the saved {listed(left)}, so work may have"
                " been repeated; if a step was renamed, declare it with ctx.renamed(old, to=new) (a step also"
                " runs again if its failure was not saved, as below cluster version 3)",
            )

    def check_depth(self) -> None:
        """Call when a run fails. Explain why the steps that it saved are not progress."""
        new = [key for key in list(self.reached) if key not in self.saved]
        if new and self._added and not self._context.has_progressed and self.unreached():
            self.warn(
                "step_named_after_attempt",
                f"{listed(new)} only took the place of steps that this run did not replay, as when a name has"
                " the attempt in it, so the count of failures is not reset; give each step a fixed name",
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
            f"the task returned with unread signals ({listed(unread) or self.unread_signals}); pass them to a"
            " successor with ctx.forward_signals",
        )


def unreadable(key: Key, error: BadRequest) -> EndRun:
    return EndRun(ReplayFailed(f"this worker cannot read the saved {key}: {error.text}"))


def listed(keys: Sequence[Key]) -> str:
    more = f" and {len(keys) - LISTED_MAX:,} more" if len(keys) > LISTED_MAX else ""
    return ", ".join(map(str, islice(keys, LISTED_MAX))) + more


def _scopes_of(name: str) -> Iterable[str]:
    return (name[: at + 1] for at, letter in enumerate(name) if letter == "/")
