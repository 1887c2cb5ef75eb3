"""Parks a task that would complete without reading a signal which was sent with `start=True`.

Had the signal come a moment later, it would have started another task.
"""

from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import inboxes
from tq.broker.machine.workflows.rows import Durable
from tq.messages.workflows import SIGNAL

NAMES_MAX = 16
"""The most names of unread `start=True` signals that a task remembers."""
STEPS_READ_MAX = 200
"""How many steps to search backwards for the last wait that accepted an unread signal's name."""


def note_starting_signal(owner: Durable, name: str) -> None:
    others = [each for each in owner.starting_signals if each != name]
    owner.starting_signals = (*others, name)[-NAMES_MAX:]


def describe_missed_signal(state: MachineState, owner: Durable) -> str:
    """Return the reason to park a task that has returned with an unread `start=True` signal, or "".

    If its last wait for a name received a signal of that name, another one is a repeat, and may stay unread.
    """
    names = [each for each in owner.starting_signals if inboxes.load(state, owner, each).has_unread]
    for number in reversed(range(max(0, owner.steps - STEPS_READ_MAX), owner.steps)) if names else ():
        step = state.workflows.step(owner.seq, number)
        if step.kind != SIGNAL or not step.is_awaited or number in owner.void_steps:
            continue
        for name in [each for each in names if each in inboxes.names_of(step)]:
            if not step.signal_id or (step.signal or step.name) != name:
                return (
                    f"the task returns without reading the signal {name!r}, which was sent with `start` after"
                    " its last wait; before it returns, call ctx.receive with a timeout of 0 and `close`"
                    " until that gets nothing, and give `close` to the wait that ends it when idle"
                )
            names.remove(name)
    return ""
