"""`ctx.publish`: decides when callers may see a run's values. `tq/app/DESIGN.md` has the rule."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import count

from tq.app.control import mark_final
from tq.app.sending.connection import AppConnection
from tq.app.steps.deploys.checker import ReplayChecker
from tq.app.steps.exchanges import BestEffort, Exchange, request
from tq.app.steps.keys import PUBLISHED, Key
from tq.app.steps.lazy import lazy
from tq.app.steps.primitives import publish_thread
from tq.app.steps.primitives.run_values import RunValues
from tq.app.steps.run.operations import Operation, Shared
from tq.app.steps.saved.history import is_withdrawn
from tq.app.values.classes import ValueTypes
from tq.app.values.serialization import pack_step_value
from tq.app.values.typed import with_class_of
from tq.errors import LeaseLost, Outcome, TqError, Unsupported
from tq.messages import LoadSteps, PublishValues, Reply, Request, StepPage, ValuesStored
from tq.messages.published import check_name
from tq.messages.workflows import WAITING
from tq.model.limits import PUBLISHED_BYTES_MAX, PUBLISHED_NAMES_MAX

REACTION_ROUNDS = 2
"""How many background rounds to wait after a replay before storing values, so the code can update them."""
WARNED_MAX = 10_000
_FULL = (
    f"with those of its earlier runs, the task would exceed {PUBLISHED_NAMES_MAX} names or"
    f" {PUBLISHED_BYTES_MAX:,} bytes; use the same names in every run"
)


class Publisher:
    """Stores the values that one run publishes. Its threads and asyncio tasks may share it."""

    def __init__(
        self, shared: Shared, connection: AppConnection, checker: ReplayChecker, types: ValueTypes
    ) -> None:
        self.is_used = False
        """Whether the run has called `ctx.publish`. Until then, only `note_new_work` needs to be called."""
        self.operations: set[Operation] = set()
        """The operations in progress. The runner adds and removes them."""
        self._context = shared.context
        self._replay = shared.replay
        self._connection = connection
        self._checker = checker
        self._types = types
        self._has_caught_up = False
        self._has_reacted = False
        self._is_disabled = checker.is_dry
        self._is_over = False
        self._storing: set[Operation] = set()
        self._rounds_since_replay = 0

    @lazy
    def _values(self) -> RunValues:
        return RunValues(self._context, self._connection.encryption)

    def publish(self, name: str, value: object, enclosing: Sequence[Key]) -> None:
        try:
            name = check_name(name)
            plain = pack_step_value(
                value, with_class_of(value, self._types), "the value", PUBLISHED_BYTES_MAX, can_offload=False
            )
            steps = [self._replay.stored(key) for key in enclosing]
            self._values.assign(name, plain, steps, needs_save=self._context.cancelled)
        except TqError as error:
            raise mark_final(type(error)(f"ctx.publish({name!r:.80}): {error.text}")) from error
        self.is_used = True
        if self.has_work:
            publish_thread.watch(self._connection, self)

    # Catching up

    def on_step_skipped(self, op: Operation) -> None:
        """Drop the pending values that a skipped step had overwritten in the run that called it.

        Call this when the code gets a step's saved outcome, or cancels a step that this run has not called.
        """
        history = self._replay.history
        if history.published:
            self._values.set_index(history.published)
            # A replay can cancel the losers of a race before their branches have begun.
            for key in (op.key, *history.cancelled_after.get(op.saved_position, ())):
                self._values.pass_step(self._replay.skipped_with(key))

    def steps_at_work(self, runners: Mapping[Key, object]) -> Sequence[Key]:
        """Return the steps for which a pool's thread may be publishing, in the order they began.

        A replay passes any of them only after the code that preceded them all, so each can keep the value.
        That does not hold for the steps of several threads, whose outcomes have no order.
        """
        branches = set(runners.values())
        if len(branches) > 1 and not all(isinstance(each, asyncio.Task) for each in branches):
            return ()
        at_work = {op.key for op in list(self.operations) if op.was_called and not op.is_settled}
        return [key for key in runners if key in at_work]

    def note_new_work(self, op: Operation) -> None:
        """Treat the replay as over once new work has passed its checks and no branch is still replaying."""
        checker = self._checker
        if self._has_caught_up or not checker.has_unreplayed_steps or checker.is_inserting:
            return
        # A branch that has saved steps may not have begun yet.
        has_late_branch = checker.required.everywhere.first() != checker.required.in_function.first()
        is_alone = op.is_alone and all(each.is_in_function for each in list(self.operations))
        if is_alone and not has_late_branch:
            self._has_caught_up = True

    def _may_show_all(self) -> bool:
        """Whether callers may see all of the run's values: its replay is over, and it is not to be parked."""
        checker = self._checker
        if not self._has_caught_up and self._replay.is_loaded and not checker.has_unreplayed_steps:
            is_owed = any(map(self._awaits_saved_outcome, list(self.operations)))
            if not is_owed and checker.interruption is None:
                self._has_caught_up = True
        return self._has_caught_up and not checker.mismatch

    def _awaits_saved_outcome(self, op: Operation) -> bool:
        saved = self._replay.saved.get(self._replay.stored(op.key))
        if saved is None or op.was_called:
            return False
        return op.is_settled if saved.is_cancelled else saved.state != WAITING

    # Storing on the handler's own path

    async def before_new_work(self, op: Operation) -> None:
        """Store the changed values before a new step, wait, call or answer. Branches keep their order."""
        if self._storing or (self._has_changes and self._may_show_all()):
            self._storing.add(op)
            try:
                await self._let_code_react(op)
                await op.catch_up(self.store, PUBLISHED)
            finally:
                self._storing.discard(op)

    async def before_save(self, op: Operation, failed: Iterable[Key]) -> None:
        """Store the values that a step has published before the step is saved, and those of the `failed`
        steps.
        """
        if self._has_changes:
            await self._let_code_react(op)
            await op.run(self.store([op.key, *failed]), is_save=True)

    async def _let_code_react(self, op: Operation) -> None:
        """Yield to the other branches once after a replay, so that they can publish their latest values.

        The replay's last outcome may still be on its way to the branch that publishes it.
        """
        if self._replay.saved and not (self._has_reacted or op.is_alone) and self._may_show_all():
            await op.await_reactions()
            self._has_reacted = True

    def store(self, saving: Sequence[Key] = (), *, is_complete: bool = False) -> Exchange[None]:
        """Send the changed values to the broker. During a replay, send only those of the steps in `saving`.

        is_complete: the run has returned or waits, so all values are sent anyway.
        """
        is_all = is_complete or self._may_show_all()
        if not (self._has_changes and (is_all or saving)):
            return
        if not self._values.has_index:
            yield from self._load_index()
        self._values.release(set(map(self._replay.stored, saving)), is_all=is_all)
        if (writing := self._values.request(precedes_save=bool(saving))) is not None:
            is_stopped = self._is_over and self._context.cancelled
            try:
                reply = yield BestEffort(request(writing)) if is_stopped else request(writing)
            except TqError as refusal:
                reply = refusal
            self.on_reply(writing, reply)

    def _load_index(self) -> Exchange[None]:
        """Load the digests of the task's stored values, so that unchanged values are not sent again.

        A task without saved steps can do without them if the request fails.
        """
        entries = self._replay.history.published
        if entries is None:
            page = yield BestEffort(request(self._first_page()))
            entries = () if page is None else page.published
        self._values.set_index(entries)

    def _first_page(self) -> LoadSteps:
        return LoadSteps(self._context.delivery.task_id, self._context.delivery.token, replays_failures=True)

    def stop(self) -> bool:
        """Stop storing in the background, because the run ends. Return False if it had ended already."""
        was_over = self._is_over
        self._is_over = True
        return not was_over

    @property
    def _has_changes(self) -> bool:
        return not self._is_disabled and self._values.has_changes

    # Storing in the background

    @property
    def has_work(self) -> bool:
        return not self._is_over and self._has_changes

    def next_request(self) -> Request | None:
        if not self._values.has_index:
            if self._replay.history.published is None:
                return self._first_page()
            self._values.set_index(self._replay.history.published)
        if self._may_show_all():
            self._rounds_since_replay += 1
            if not self._replay.saved or self._rounds_since_replay > REACTION_ROUNDS:
                self._values.release((), is_all=True)
        return self._values.request()

    def on_reply(self, sent: Request, reply: Reply | TqError | None) -> None:
        if isinstance(reply, LeaseLost):
            self.stop()
        elif isinstance(reply, StepPage):
            self._values.set_index(reply.published)
            # The delivery counts unread signals as saved steps, and the run may not load them for long.
            if sum(not step.is_awaited or is_withdrawn(step) for step in reply.steps) == reply.total:
                self._has_caught_up = True
        elif isinstance(sent, PublishValues) and isinstance(reply, ValuesStored):
            self._values.acknowledge(sent, is_refused=reply.refused > 0)
            if reply.refused:
                self._warn_once(sent.task_id, _FULL)
        elif isinstance(reply, TqError) and reply.outcome is Outcome.REJECTED:
            self._is_disabled = isinstance(reply, Unsupported)
            if isinstance(sent, PublishValues):
                self._values.acknowledge(sent, is_refused=True)
            self._warn_once(self._context.delivery.task_type, reply.text)

    def _warn_once(self, subject: bytes | str, reason: str) -> None:
        if next(_warnings_about(subject)) == 0:
            self._replay.warn(
                "publish_refused", f"a published value is not stored, and the task goes on: {reason}"
            )


@lru_cache(WARNED_MAX)
def _warnings_about(subject: bytes | str) -> Iterator[int]:
    """Return the counter that limits this process's warnings about refused values of a task or task type."""
    return count()
