"""Registers each compensation once, although other code or other branches may have saved it differently.

A saved compensation is recognized by its name and its call. One that matches neither is new, and is
registered even if the task has gone past it.
"""

import threading
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import count, pairwise
from typing import Any

from tq.app.steps.concurrency.failure_tracker import BranchRunner
from tq.app.steps.deploys.checker import ReplayChecker
from tq.app.steps.deploys.fingerprinting import Fingerprinter
from tq.app.steps.deploys.other_inputs import Use
from tq.app.steps.exchanges import REQUEST_SECONDS, Exchange, request
from tq.app.steps.keys import Key
from tq.app.steps.primitives.flows import Flows, check_flow, types_of
from tq.app.steps.run.operations import Operation
from tq.app.steps.run.replay import Replay
from tq.app.steps.saved import digests
from tq.app.steps.saved.fingerprints import StepFingerprint
from tq.app.tasks.workflows import Workflow, converting
from tq.messages.workflows import CALL, COMPENSATION, NO_PROGRESS, Step, StepRef
from tq.model import ids
from tq.workflows.tree import Node, plan


@dataclass(eq=False, slots=True)
class _Wanted:
    """A compensation that the code has asked for.

    key: its own, or that of its call. fingerprint: what to save under that key.
    identity: its task type and the digest of its call.
    call: the workflow whose result it receives, if any. replaces: see `SubmitWorkflow`.
    """

    key: Key
    flow: Workflow[Any]
    identity: tuple[str, bytes]
    fingerprint: StepFingerprint
    call: Workflow[Any] | None = None
    replaces: int = 0

    def is_saved_as(self, function: str, arguments: bytes) -> bool:
        return arguments == self.identity[1] and function in types_of(self.flow)


class Compensations:
    """Registers the compensations of one run. Its threads and asyncio tasks may share it.

    deferred: the ones that wait until the replay has reached all saved steps, because a saved one may turn
    out to be the same, or the task may be parked.
    previous: each branch's last operation, other than a compensation.
    """

    def __init__(
        self, replay: Replay, checker: ReplayChecker, fingerprinter: Fingerprinter, flows: Flows
    ) -> None:
        self.deferred: list[_Wanted] = []
        self.previous: dict[BranchRunner, Key] = {}
        self._replay = replay
        self._checker = checker
        self._fingerprinter = fingerprinter
        self._flows = flows
        self._lock = threading.Lock()
        self._mismatched: dict[Key, _Wanted] = {}
        """The requested compensations whose name is saved with a different task or arguments, by saved
        key.
        """
        self._added: set[Key] = set()
        self._dropped: dict[Key, str] = {}
        """The calls whose saved `compensate=` this code no longer passes, each with that compensation's task
        type.
        """

    def identity(self, flow: Workflow[Any]) -> tuple[str, bytes]:
        return types_of(flow)[0], digests.of_compensation(flow, self._replay.values.encryption)

    def _use_of(self, key: Key, flow: Workflow[Any]) -> Use:
        return self._flows.use_of(key, flow)._replace(whole_digests=tuple)

    @cached_property
    def _unclaimed(self) -> dict[str, dict[Key, None]]:
        """The saved compensations that this run has not asked for yet, by name."""
        by_name: dict[str, dict[Key, None]] = {}
        for key in self._replay.saved:
            if key.kind == COMPENSATION and self._call_of(key) is None:
                by_name.setdefault(key.name, {})[key] = None
        return by_name

    @cached_property
    def _saved_before(self) -> dict[Key, Key]:
        return {key: before for before, key in pairwise(self._replay.saved)}

    def _call_of(self, key: Key) -> Key | None:
        """Return the key of the call whose `compensate=` this saved compensation is, or None."""
        call = Key(CALL, key.name.removesuffix("/compensation"), key.occurrence)
        return call if call.name != key.name and call in self._replay.saved else None

    # ctx.compensate

    async def compensate(self, op: Operation, flow: Workflow[Any]) -> None:
        check_flow(op.key, flow, "the second argument")
        function, arguments = identity = self.identity(flow)
        use = self._use_of(op.key, flow)
        fingerprint = StepFingerprint(arguments=arguments, function=function, inputs=use.digests)
        wanted = _Wanted(op.key, flow, identity, fingerprint)
        if (previous := self.previous.get(op.runner)) is not None:
            if self._dropped.get(previous) in types_of(flow):  # it has moved out of that call
                del self._dropped[previous]
                return
            wanted.fingerprint.after = self._replay.stored(previous)[1:]
        with self._lock:
            missing = self._claim(op, wanted) if self._replay.saved else wanted
            if missing is not None and not missing.replaces:
                missing.key = op.key = self._free_key(missing.key)
                self._fingerprinter.complete(op, missing.fingerprint)
        if missing is not None:
            if self._replay.saved:
                self._checker.check_inputs(op.key, use)
            await self._register_soon(op, missing)

    def _claim(self, op: Operation, wanted: _Wanted) -> _Wanted | None:
        """Match a requested compensation to a saved one.

        Return the compensation to save, if one is needed.
        """
        replay, stored = self._replay, self._replay.stored(wanted.key)
        names = [each.name for each in replay.names.alternative_keys(wanted.key)]
        if self._is_same(stored, wanted) and self._take(stored):
            return None
        unclaimed = [key for name in names for key in self._unclaimed.get(name, ())]
        for key in (*unclaimed, *(key for key in self._mismatched if key.name in names)):
            if self._is_same(key, wanted):
                # Branches have come in another order, so the one that took this step is the new one.
                return None if self._take(key) else self._mismatched.pop(key)
        if not unclaimed or (op.follows_new_step and not op.is_in_function):  # those are of other branches
            return wanted
        self._take(key := stored if stored in unclaimed else unclaimed[0])
        if replay.names.is_redeclared(wanted.key) and replay.history.has_code_changed:
            fingerprint = replace(
                replay.fingerprint(key),
                function=wanted.identity[0],
                arguments=wanted.identity[1],
                inputs=wanted.fingerprint.inputs,
            )
            return replace(wanted, key=key, fingerprint=fingerprint, replaces=COMPENSATION)
        if replay.fingerprint(key).arguments:
            self._mismatched[key] = wanted
            is_own = wanted.fingerprint.after and wanted.fingerprint.after == replay.fingerprint(key).after
            if is_own or (op.is_in_function and op.is_alone):  # otherwise it may be another branch's
                self._check(key, wanted)
        return None

    def _check(self, key: Key, wanted: _Wanted) -> None:
        saved = self._replay.fingerprint(key)
        if key.kind == CALL:
            saved = replace(
                saved,
                function=saved.compensation[0] if saved.compensation else "",
                arguments=b"",
                inputs=saved.undo_inputs,
            )
        if not self._replay.names.is_declared(wanted.key):
            self._checker.check_compensation(key, saved, self._use_of(key, wanted.flow))

    def check_mismatched(self) -> None:
        """Check the compensations that differ from the saved ones, once every branch has registered its
        own.
        """
        for key, wanted in list(self._mismatched.items()):
            self._check(key, wanted)

    def _is_same(self, saved: Key, wanted: _Wanted) -> bool:
        fingerprint = self._replay.fingerprint(saved)
        return wanted.is_saved_as(fingerprint.function, fingerprint.arguments)

    def _take(self, key: Key) -> bool:
        if self._unclaimed.get(key.name, {}).pop(key, False) is not None:
            return False
        self._replay.reach(key)
        return True

    def _free_key(self, key: Key) -> Key:
        keys = (key._replace(occurrence=each) for each in count(key.occurrence))
        key = next(
            each
            for each in keys
            if self._replay.stored(each) not in self._replay.saved and each not in self._added
        )
        self._added.add(key)
        return key

    # compensate= of a saved call

    async def reconcile(
        self, op: Operation, saved: Step, call: Workflow[Any], flow: Workflow[Any] | None
    ) -> None:
        replay, key = self._replay, self._replay.stored(op.key)
        fingerprint = replay.fingerprint(key)
        if flow is None:
            if fingerprint.compensation:
                self._dropped[op.key] = fingerprint.compensation[0]
            return
        check_flow(op.key, flow, "compensate")
        wanted = _Wanted(key, flow, self.identity(flow), fingerprint, call, CALL)
        wanted.fingerprint = replace(
            fingerprint, compensation=wanted.identity, undo_inputs=self._use_of(key, flow).digests
        )
        if key.kind != CALL:
            wanted.replaces = 0
        elif (
            saved.has_compensation
            or Key(COMPENSATION, f"{key.name}/compensation", key.occurrence) in replay.saved
        ):
            if not fingerprint.compensation or wanted.is_saved_as(*fingerprint.compensation):
                return
            if not replay.names.is_redeclared(op.key):
                self._mismatched[key] = wanted
                self._check(key, wanted)
                return
        elif not (saved.signature or replay.history.has_code_changed):  # the broker is too old to say
            return
        await self._register_soon(op, wanted)

    # Saving

    async def _register_soon(self, op: Operation, wanted: _Wanted) -> None:
        is_doubtful = wanted.call is not None or (
            self._replay.history.has_code_changed and self._checker.has_unreplayed_steps
        )
        if (is_doubtful or self._find_same(wanted)) and not op.follows_new_step:
            self.deferred.append(wanted)
        elif wanted.call is None or not self._has_moved(wanted):
            await self._register(op, wanted)

    async def flush(self, op: Operation) -> None:
        """Register the compensations that were deferred during the replay.

        Call this when the run starts new work or ends, unless its task is parked.
        """
        while self.deferred:
            with self._lock:
                wanted = self.deferred.pop(0) if self.deferred else None
                if wanted is None or self._has_moved(wanted):
                    continue
            await self._register(op, wanted, is_late=True)

    def _find_same(self, wanted: _Wanted) -> Key | None:
        """Find a saved compensation that does the same as `wanted` under another name, and is not yet
        matched.
        """
        replay = self._replay
        if not replay.saved or wanted.replaces == COMPENSATION:
            return None
        for key in (key for keys in list(self._unclaimed.values()) for key in list(keys)):
            saved = replay.fingerprint(key)
            if wanted.call is None:
                is_same = self._is_same(key, wanted)
            elif saved.function:
                is_same = saved.function in types_of(wanted.flow) and saved.after == wanted.key[1:]
            else:  # an earlier release has saved it
                is_same = self._saved_before.get(key) == wanted.key
            if is_same and not replay.has_passed(key):
                return key
        return None

    def _has_moved(self, wanted: _Wanted) -> bool:
        """Match a compensation to one that is saved under another name, and return whether there was one."""
        return (key := self._find_same(wanted)) is not None and self._take(key)

    async def _register(self, op: Operation, wanted: _Wanted, *, is_late: bool = False) -> None:
        """Save one compensation with the broker.

        is_late: it was deferred, so saving it does not count as progress.
        """
        replay, call = self._replay, wanted.call
        if call is not None and not wanted.replaces:
            replay.warn(
                "call_not_compensated",
                f"{wanted.key} was saved before it became a call, so its compensate= is not registered; use"
                " ctx.compensate until such tasks have ended",
            )
            return
        root = await self._flows.of_compensation(op, wanted.key, wanted.flow, has_input=call is not None)
        if wanted.replaces:
            ref = replay.ref(wanted.key)._replace(depth=NO_PROGRESS, signature=wanted.fingerprint.pack())
            root = converting(root) if call is not None and call.has_external_result else root
            saving = _replacing(ref, root, wanted.replaces, call is not None and call.has_raw_result)
        else:
            replay.reach(wanted.key)
            ref = replay.new_ref(wanted.key)
            saving = self._adding(ref._replace(depth=NO_PROGRESS) if is_late else ref, root)
        await op.run(saving, is_save=True)

    def _adding(self, ref: StepRef, root: Node) -> Exchange[None]:
        options = {"caller": ref, "is_compensation": True, "call_timeout": REQUEST_SECONDS}
        yield lambda client: client.submit_workflow(root, **options)
        self._replay.on_saved(ref)

    def warn_of_changes(self) -> None:
        """Warn of the compensations that a deploy has changed. Call at the end of a run."""
        for key in list(self._mismatched) if self._replay.history.has_code_changed else ():
            self._replay.warn(
                "compensation_changed",
                f"{key} was saved with another task or other arguments, and stays as it was saved; to replace"
                f" it, call ctx.renamed({key.name!r}, to={key.name!r}) before it",
            )


def _replacing(ref: StepRef, root: Node, kind: int, is_input_raw: bool) -> Exchange[None]:
    for part in plan(root, ids.new_id, ref, has_input=kind == CALL):  # the broker refuses more than one
        yield request(part._replace(is_compensation=True, replaces=kind, is_input_raw=is_input_raw))
