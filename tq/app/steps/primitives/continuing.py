"""`ctx.continue_as_new`: saves the task's next arguments, with which the broker starts it again."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from tq.app.control import Suspended, mark_final
from tq.app.running import RunningTask
from tq.app.steps.exchanges import EndRun, ask
from tq.app.steps.keys import Key, refusal
from tq.app.steps.primitives.waits import Waits
from tq.app.steps.run.operations import Operation
from tq.app.steps.run.replay import Replay
from tq.app.steps.saved.fingerprints import OPTIONAL, StepFingerprint
from tq.app.steps.saved.transfers import transfer
from tq.app.values.serialization import checked_result, pack_arguments
from tq.app.values.stored import is_large, size_limit, to_stored
from tq.errors import BadRequest, TqError
from tq.messages.workflows import SaveStep
from tq.model.limits import STEP_BYTES_MAX

if TYPE_CHECKING:
    from tq.app.tasks.definition import Definition


async def continue_as_new(
    op: Operation,
    context: RunningTask,
    replay: Replay,
    waits: Waits,
    definition: Definition,
    args: Sequence[object],
    kwargs: Mapping[str, object],
) -> NoReturn:
    """End the run, so that the task continues with new arguments.

    The run ends as at a wait. The switch happens when the broker settles it, so a crash repeats this.
    """
    key, op.is_settled = op.key, True
    if op.enclosing:
        raise mark_final(BadRequest(f"{op.enclosing[-1]} calls ctx.continue_as_new; call it outside steps"))
    payload = _pack(key, definition, args, kwargs)
    await op.await_quiet()
    await waits.begin_new(op, StepFingerprint(OPTIONAL))
    waits.checker.check_no_signal_dropped()
    ref = replay.new_ref(key)
    store = partial(
        to_stored,
        payload,
        definition,
        "the call",
        context,
        bytes_max=STEP_BYTES_MAX,
        is_call=not definition.is_raw,
    )
    stored = await op.run(transfer(key, store)) if is_large(payload, definition) else store()
    await op.run(ask(SaveStep(ref, stored, continues=True)), must_finish=True)
    raise EndRun(Suspended("continuing as new"))


def _pack(key: Key, definition: Definition, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
    bytes_max = size_limit(definition, STEP_BYTES_MAX)
    try:
        definition.check_call(args, kwargs)
        if definition.is_raw:
            return checked_result([*args, *kwargs.values()][0], bytes_max)
        return pack_arguments(
            args, dict(kwargs), of=definition.name, types=definition.types, bytes_max=bytes_max
        )
    except TqError as error:
        raise refusal(key, error) from None
