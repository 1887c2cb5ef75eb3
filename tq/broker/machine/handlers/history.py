"""Stores the rows behind charts and timings. The machine never reads their contents.

The leader chooses the names from a fixed set and bounds each row; see `engine.reporting.history`.
"""

from tq.broker.machine.commands import SaveHistory
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.tables import Table
from tq.messages import Done

HISTORY_PREFIX = "history/"
"""Prefix of the META keys of the rows."""


def save_history(state: MachineState, command: SaveHistory) -> Done:
    for name, row in command.rows:
        state.history[name] = row
        state.write(Table.META, HISTORY_PREFIX + name, (name, row))
    state.last_history_save = (state.index, command)
    return Done()


HANDLERS: CommandHandlers = {SaveHistory: save_history}
