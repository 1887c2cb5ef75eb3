"""Refuses a send that its unique key has merged into a task that will not do its work."""

from collections.abc import Mapping

from tq.app.control import mark_final
from tq.app.hints import warn_once
from tq.app.running import RUNNING
from tq.app.tasks.definition import Definition
from tq.app.values.serialization import pack_arguments
from tq.app.values.stored import from_stored
from tq.errors import BadRequest
from tq.messages import Delivery, Existing
from tq.model.ids import to_text
from tq.model.options import other_type_error
from tq.model.task import TaskSpec


def check_holders(
    definitions: Mapping[str, Definition], specs: list[TaskSpec], holders: list[Existing], is_start: bool
) -> None:
    """Apply `check_holder` to each existing task that a submit has returned.

    is_start: the caller only needs the holder of the unique key, to signal it.
    """
    context = None if is_start else RUNNING.get(None)
    running = None if context is None else context.delivery
    for holder in holders:
        sent = specs[holder.position]
        try:
            check_holder(sent, holder, definitions.get(sent.task_type), running)
        except BadRequest as error:
            if len(specs) > 1:
                error.add_note(f"This is call [{holder.position}]. The calls with a free key were sent.")
            raise


def check_holder(
    sent: TaskSpec, holder: Existing, definition: Definition | None, running: Delivery | None
) -> None:
    """Raise BadRequest unless the task that the broker has returned for a send can stand for that send.

    definition: that of the sent task, if the sender knows it.
    running: the task that sends it, if any. None also if the send only looks for a signal's receiver.
    """
    if holder.task_id == sent.task_id:
        return
    name = sent.task_type
    if holder.other_type and not (definition and holder.other_type in definition.aliases):
        # The broker refuses this itself, except during an upgrade.
        raise other_type_error(name, holder.other_type, to_text(holder.task_id))
    if running is None or running.task_id != holder.task_id:
        return
    problem = (
        f"{name} was not sent: the running task holds its unique key. To run it again, raise tq.Snooze or"
        " call ctx.continue_as_new. To continue in a new task, send that with .options(unique=None) and"
        " without a unique_key"
    )
    if sent.delay_ms or sent.schedule_at_ms or not _is_same_call(sent, running, definition):
        raise mark_final(BadRequest(problem))
    warn_once(problem)


def _is_same_call(sent: TaskSpec, running: Delivery, definition: Definition | None) -> bool:
    """Whether a send has the same arguments as the running task.

    Equal calls may have different payloads, as with encryption, JSON or a keyword for a position.
    """
    if definition is None or sent.payload == running.payload:
        return sent.payload == running.payload
    if definition.batch is not None:  # the delivery is that of the whole batch
        return True
    return _canonical(sent, definition) == _canonical(running, definition)


def _canonical(task: TaskSpec | Delivery, definition: Definition) -> bytes:
    if definition.is_raw:
        return from_stored(task.payload, definition, None)
    args, kwargs = definition.decode_arguments(task.payload, task.metadata)
    call = definition.signature.bind(*args, **kwargs)
    call.apply_defaults()
    return pack_arguments(
        call.args,
        dict(sorted(call.kwargs.items())),
        of=definition.name,
        types=definition.types,
        bytes_max=definition.bytes_max,
    )
