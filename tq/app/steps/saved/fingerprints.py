"""What a step saves about the code that reached it, so that a later run can compare its own with it."""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Any

import msgpack

from tq.app.values.serialization import pack_small
from tq.model.limits import STEP_SIGNATURE_BYTES_MAX

IN_BRANCH = 1
"""A fingerprint flag: the step began in another asyncio task or thread than the task's own function."""
IN_HANDLER = 2
"""A fingerprint flag: the step began while the code was handling an exception."""
OPTIONAL = 4
"""A fingerprint flag: a replay need not reach the step."""
DECLARED = 8
"""A fingerprint flag: `ctx.renamed` named the step, so its kind, function or arguments may differ."""
PATCH_ANSWER = 16
"""A fingerprint flag: the step holds an answer of `ctx.patched`."""
DESCRIBED = 32
"""A fingerprint flag: the result's `value_facts` were collected, so a missing fact did not hold."""
RECEIVES = 64
"""A fingerprint flag: the step is a wait of `ctx.receive`, so the code that opened it can answer."""
AFTER_DEPLOY = 128
"""A fingerprint flag: changed code saved the step while saved steps or unread signals remained.

So the signals that arrived earlier were sent to other code.
"""
HAS_CHANGES = 256
"""A fingerprint flag: the saved value also holds the step's changes to its inputs; see `inputs.edits`."""


@dataclass(slots=True)
class StepFingerprint:
    """The facts that a step saves about the code that reached it, for later replays to compare.

    It is stored as `Step.signature`.

    Fields are only appended, and a release ignores those that it does not know.

    arguments: a digest of a whole call; see `digests`. Empty matches anything.
    slashes: 1 more than the slashes in its own name, if its full name has any. The others end outer steps.
    function: the task type of a call or compensation.
    aliases: its other full names and occurrences, under which code without the declaration looks for it.
    confirmed_patches: checksums of the true answers of `ctx.patched` after which it was the first step saved.
    retried_at_index: if it replaces an earlier outcome, the length of the history when that was withdrawn.
    moved_steps: the keys of the steps inside it that other code saved outside it.
    compensation: the `function` and `arguments` of a call's compensation.
    after: for a compensation, the name and occurrence of its branch's previous step or call.
    facts: about its result; see `value_facts`.
    task: about the task's own call, in the first step only; see `TaskFacts`.
    last_retry_index: for a signal that is awaited in an exception handler, the highest `retried_at_index` of
    any step by then.
    after_wait: in an asyncio branch, a checksum of `Replay.last_wait` when it began. Old steps lack it.
    inputs: an `InputDigest` for each value that it gets. undo_inputs: the same for a call's compensation.
    deploys: how often the task's code had changed when it was saved.
    """

    flags: int = 0
    arguments: bytes = b""
    slashes: int = 0
    function: str = ""
    aliases: Sequence[tuple[str, int]] = ()
    confirmed_patches: Sequence[int] = ()
    retried_at_index: int = 0
    moved_steps: Sequence[tuple[int, str, int]] = ()
    compensation: tuple[str, bytes] | tuple[()] = ()
    after: tuple[str, int] | tuple[()] = ()
    facts: Sequence[str] = ()
    task: Sequence[object] = ()
    last_retry_index: int = 0
    after_wait: int = 0
    deploys: int = 0
    inputs: tuple[tuple[Any, ...], ...] = ()
    undo_inputs: tuple[tuple[Any, ...], ...] = ()

    def pack(self) -> bytes:
        """Serialize the fingerprint, as empty bytes if no field is set.

        If too large, it loses its last fields.
        """
        values = _values_of(self)
        for count in range(len(values), 0, -1):
            if values[count - 1]:
                packed = pack_small(values[:count])
                if len(packed) <= STEP_SIGNATURE_BYTES_MAX:
                    return packed
        return b""

    @classmethod
    def unpack(cls, packed: bytes) -> StepFingerprint:
        """Decode a fingerprint. A step of another SDK or of an earlier release has an empty one."""
        return cls(*msgpack.unpackb(packed, use_list=False)[: len(_FIELDS)]) if packed else cls()


_FIELDS = [each.name for each in fields(StepFingerprint)]
_values_of = attrgetter(*_FIELDS)
NO_FINGERPRINT = StepFingerprint()
"""The empty fingerprint that all steps without one share. Never mutate it."""
