"""What the earlier runs of a task have saved."""

from collections import Counter
from collections.abc import Sequence
from functools import cached_property

from tq.app.steps.exchanges import Exchange, request
from tq.app.steps.keys import Key, new_key
from tq.app.steps.saved.fingerprints import NO_FINGERPRINT, PATCH_ANSWER, StepFingerprint
from tq.app.steps.saved.names import scopes_of
from tq.messages import Delivery, PublishedEntry
from tq.messages.workflows import COMPENSATION, STEP, WAITING, LoadSteps, Step


class SavedHistory:
    """Holds the saved steps of a task, and indexes of them. They do not change once `fill` has returned.

    rows: the steps and the unread signals, oldest first. steps: only the steps, by their keys.
    fingerprints: those of the steps that have one. Old steps and those of other SDKs have none.
    confirmed_patches: the true answers of `ctx.patched` after which a step was saved.
    patch_answers: the steps that are answers of `ctx.patched`.
    has_inner_steps: whether any step has others inside it, or has aliases.
    concerns_stream: whether any step has others inside it, or refers to values that were emitted before it.
    counts_inside: the number of steps in each scope.
    aliases_inside: the aliases of each step and of the steps inside it, by its scope.
    positions: those of the outcomes that have one, in ascending order.
    deploys: the highest `StepFingerprint.deploys`.
    has_code_changed, has_begun, highest_depth, failed_steps: from the last `StepPage` that was read.
    """

    def __init__(self, delivery: Delivery) -> None:
        self.rows: Sequence[Step] = ()
        self.steps: dict[Key, Step] = {}
        self.fingerprints: dict[Key, StepFingerprint] = {}
        self.confirmed_patches: set[int] = set()
        self.patch_answers: set[Key] = set()
        self.has_inner_steps = self.concerns_stream = False
        self.counts_inside: Counter[str] = Counter()
        self.aliases_inside: dict[str, list[Key]] = {}
        self.positions: list[int] = []
        self.has_code_changed = self.has_begun = False
        self.highest_depth = self.deploys = 0
        self.failed_steps: tuple[str, ...] = ()
        self.published: tuple[PublishedEntry, ...] | None = None
        """What the task had published when the first page was read."""
        self._delivery = delivery

    def read(self) -> Exchange[list[Step]]:
        """Load the task's saved steps and unread signals from the broker, page by page."""
        task_id, token = self._delivery.task_id, self._delivery.token
        rows: list[Step] = []
        while True:
            page = yield request(LoadSteps(task_id, token, len(rows), replays_failures=True))
            if self.published is None:
                self.published = page.published
            rows += page.steps
            if len(rows) >= page.total or not page.steps:
                self.highest_depth = page.depth
                self.failed_steps = page.failed_steps
                self.has_code_changed = page.has_code_changed
                self.has_begun = page.has_begun
                return rows

    def fill(self, rows: Sequence[Step]) -> None:
        for step in rows:
            if step.is_awaited:
                self._add(new_key(step[:3]), step)
            if step.position:
                self.positions.append(step.position)
            if step.emitted_before:
                self.concerns_stream = True
        self.rows = rows
        self.has_inner_steps |= bool(self.counts_inside or self.aliases_inside)
        self.concerns_stream |= self.has_inner_steps
        self.positions.sort()

    def _add(self, key: Key, step: Step) -> None:
        self.steps[key] = step
        fingerprint = NO_FINGERPRINT
        if step.signature:
            fingerprint = self.fingerprints[key] = StepFingerprint.unpack(step.signature)
        if fingerprint.deploys > self.deploys:
            self.deploys = fingerprint.deploys
        if fingerprint.confirmed_patches:
            self.confirmed_patches.update(fingerprint.confirmed_patches)
        if fingerprint.moved_steps:
            self.has_inner_steps = True
        if fingerprint.aliases:
            aliases = [Key(key.kind, *each) for each in fingerprint.aliases]
            for scope in (key.scope, *self.scopes_of(key)):
                self.aliases_inside.setdefault(scope, []).extend(aliases)
        if fingerprint.flags & PATCH_ANSWER:
            self.patch_answers.add(key)
        elif "/" in key.name:
            self.counts_inside.update(self.scopes_of(key))

    def scopes_of(self, key: Key) -> list[str]:
        """Return the name prefixes of the steps that enclose a saved step."""
        return scopes_of(key.name, self.fingerprints.get(key, NO_FINGERPRINT).slashes)

    def names_in(self, scope: str) -> list[str]:
        """Return the names of the saved steps in a scope, in the order that they ended.

        See `TaskContext.asaved_steps`. In `steps`, a retried step keeps the place of its first try.
        """
        steps = [
            step
            for key, step in self.steps.items()
            if key.name.startswith(scope)
            and (not is_withdrawn(step) or step.is_cancelled)
            and not self.is_inside_finished_step(key)
        ]
        steps.sort(key=lambda step: step.ended_ms or step.created_ms)
        return [step.name.removeprefix(scope) for step in steps]

    def is_inside_finished_step(self, key: Key) -> bool:
        return any(scope in self._finished_scopes for scope in self.scopes_of(key))

    @cached_property
    def _finished_scopes(self) -> set[str]:
        return {key.scope for key, step in self.steps.items() if key.kind == STEP and step.state != WAITING}

    @cached_property
    def unread_signals(self) -> list[Step]:
        """The oldest signal of each name that no wait has received."""
        unread = sorted((step for step in self.rows if not step.is_awaited), key=lambda step: -step.arrival)
        return list({step.name: step for step in unread}.values())

    @cached_property
    def cancelled_after(self) -> dict[int, list[Key]]:
        """The steps that the code cancelled, keyed by the position of the last outcome before each cancel."""
        found: dict[int, list[Key]] = {}
        last_position = 0
        for key, step in sorted(self.steps.items(), key=lambda item: item[1].position):
            if not step.is_cancelled:
                last_position = step.position
            elif key.kind == STEP and last_position:
                found.setdefault(last_position, []).append(key)
        return found

    def cancels_changes_after(self, position: int) -> bool:
        """Whether the code cancelled a step that had changed its inputs, after the outcome at a position."""
        return any(self.steps[key].value for key in self.cancelled_after.get(position, ()))

    @cached_property
    def added_by_broker(self) -> int:
        """How many of the steps the broker has saved, for the `compensate=` of calls."""
        return sum(key.kind == COMPENSATION and key.name.endswith("/compensation") for key in self.steps)


def is_withdrawn(step: Step) -> bool:
    """Whether a saved step lacks an outcome, so that the next run calls it again."""
    return step.kind == STEP and step.state == WAITING
