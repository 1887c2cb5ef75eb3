"""`ctx.patched`: tells new code whether the task has already passed a point.

An answer is saved as a step, which no run has to reach. A true answer is final only once a later step has
been saved after it. Until then, older code may still take the task past the point.
"""

from contextlib import suppress
from functools import partial

from tq.app.control import mark_final
from tq.app.steps.deploys.checker import ReplayChecker
from tq.app.steps.deploys.fingerprinting import Fingerprinter
from tq.app.steps.exchanges import ask
from tq.app.steps.keys import Key, patch_checksum
from tq.app.steps.run.operations import Operation
from tq.app.steps.run.replay import Replay
from tq.app.steps.saved.fingerprints import OPTIONAL, PATCH_ANSWER, StepFingerprint
from tq.app.steps.source_lines import calling_lines
from tq.app.values.serialization import pack_result
from tq.errors import BadRequest
from tq.messages.workflows import NO_PROGRESS, SaveStep
from tq.model.limits import STEPS_MAX

_TRUE = pack_result(True)
_PREFIX = "patched: "


class Patches:
    def __init__(self, replay: Replay, checker: ReplayChecker, fingerprinter: Fingerprinter) -> None:
        self._fingerprinter = fingerprinter
        self._replay = replay
        self._checker = checker
        self._false_at: dict[str, list[str]] = {}
        """The source lines at which `ctx.patched` first returned False, by patch name."""

    @staticmethod
    def answer_name(name: object) -> str:
        if not (isinstance(name, str) and name):
            raise mark_final(BadRequest(f"ctx.patched needs a name for the change, not {name!r:.80}"))
        return _PREFIX + name

    async def patched(self, op: Operation) -> bool:
        is_new = await self._answer(op)
        name = op.key.name
        if not is_new:
            self._false_at.setdefault(name, calling_lines())
        elif (false_at := self._false_at.pop(name, None)) and not self._is_confirmed(op.key):
            # A loop's next turn comes to the first line again. Two lines may be halves of one change.
            pairs = zip(false_at, calling_lines(), strict=False)
            if lines := next((pair for pair in pairs if pair[0] != pair[1]), None):
                self._checker.check_patch(name.rpartition(_PREFIX)[2], *lines)
        return is_new

    def _is_confirmed(self, key: Key) -> bool:
        """Whether a True from `ctx.patched` is final, because an earlier run saved a step after it."""
        return patch_checksum(self._replay.stored(key)) in self._replay.history.confirmed_patches

    async def _answer(self, op: Operation) -> bool:
        replay, op.is_settled = self._replay, True
        stored = replay.stored(op.key)
        saved, checksum = replay.saved.get(stored), patch_checksum(stored)
        if saved is not None and (saved.value != _TRUE or self._is_confirmed(op.key) or not saved.signature):
            replay.reach(op.key)
            return bool(saved.value == _TRUE)
        is_new = not await self._has_task_passed(op)
        if saved is not None:
            replay.reach(op.key)
        elif is_new:
            await self._save(op, is_new)
        elif replay.count < STEPS_MAX // 2:  # the past turns of a loop must not use up the task's steps
            with suppress(BadRequest):
                await self._save(op, is_new)
        if is_new:
            replay.unconfirmed_patches.append(checksum)
        return is_new

    async def _has_task_passed(self, op: Operation) -> bool:
        """Whether an earlier run went past this `ctx.patched`. May wait for other branches to replay."""
        replay, checker = self._replay, self._checker
        if not checker.has_unreplayed_steps:
            return False
        # Without the strict rules, an earlier run may have left steps behind for good.
        if not checker.is_strict and replay.is_as_deep and replay.is_certainly_as_deep:
            return False
        if op.is_in_function and checker.required.in_function.first():
            return True
        if not replay.history.has_code_changed:
            return False
        # If no other branch comes to the next saved outcome, it is this branch's.
        while key := checker.required.placed.first():
            await op.await_position(replay.saved[key].position)
            await checker.await_branches(op, partial(replay.has_passed, key), is_patch=True)
            if not replay.has_passed(key):
                return True
        await op.await_start()
        await checker.await_branches(op, checker.is_decided, is_patch=True)
        return checker.has_unreplayed_steps

    async def _save(self, op: Operation, is_new: bool) -> None:
        self._fingerprinter.complete(op, StepFingerprint(PATCH_ANSWER | OPTIONAL))
        ref = self._replay.fingerprinted_ref(op.key)._replace(depth=NO_PROGRESS)
        await op.run(ask(SaveStep(ref, pack_result(is_new))), is_save=True)
        self._replay.count += 1
