"""The directory of namespaces, which the machine of `default` keeps in one META row.

Each namespace has a machine of its own. The applier creates and drops them to match this table.
"""

from typing import Any, NamedTuple

from tq.broker.machine.commands import AddNamespace, ChangeNamespace, RemoveNamespace
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.tables import Table
from tq.errors import BadRequest, NamespaceNotFound, TqError
from tq.messages import Done, NamespaceSettings
from tq.model.limits import NAMESPACES_MAX
from tq.model.namespaces import DEFAULT_NAMESPACE

NAMESPACES_KEY = "namespaces"
DEFAULT_NUMBER = 0


class Namespace(NamedTuple):
    """One entry in the directory of namespaces.

    `number` identifies it in the log and the store. Numbers are never reused.
    """

    number: int
    name: str
    created_ms: int
    settings: NamespaceSettings


class NamespaceTable:
    """The directory of namespaces, with the commands that change it.

    `by_name` is replaced on every change, never mutated, so that a change can be noticed by identity.
    """

    def __init__(self) -> None:
        default = Namespace(DEFAULT_NUMBER, DEFAULT_NAMESPACE, 0, NamespaceSettings(max_waiting=0))
        self.by_name = {default.name: default}
        self._last_number = DEFAULT_NUMBER

    def handlers(self) -> CommandHandlers:
        return {AddNamespace: self._add, ChangeNamespace: self._change, RemoveNamespace: self._remove}

    def record(self) -> tuple[object, ...]:
        return self._last_number, tuple(self.by_name.values())

    def restore(self, record: Any) -> None:
        self._last_number, rows = record[:2]
        self.by_name = {
            name: Namespace(number, name, created_ms, NamespaceSettings(*settings))
            for number, name, created_ms, settings in rows
        }

    def _add(self, state: MachineState, command: AddNamespace) -> Done | TqError:
        name, settings = command
        if name in self.by_name:
            if self.by_name[name].settings == settings:
                return Done()
            return BadRequest(
                f"the namespace {name!r} exists with other settings; change them with"
                f" `tq-admin namespaces set {name}`"
            )
        if len(self.by_name) >= NAMESPACES_MAX:
            return BadRequest(
                f"the cluster has {NAMESPACES_MAX} namespaces, which is the limit; delete one or use another"
                " cluster"
            )
        self._last_number += 1
        added = Namespace(self._last_number, name, state.clock_ms, settings)
        return self._store(state, self.by_name | {name: added})

    def _change(self, state: MachineState, command: ChangeNamespace) -> Done | TqError:
        old = self.by_name.get(command.name)
        if old is None:
            return not_found(command.name)
        given = zip(NamespaceSettings._fields, command.values, strict=False)
        settings = old.settings._replace(**{field: value for field, value in given if value is not None})
        return self._store(state, self.by_name | {old.name: old._replace(settings=settings)})

    def _remove(self, state: MachineState, command: RemoveNamespace) -> Done | TqError:
        if command.name == DEFAULT_NAMESPACE:
            return BadRequest(f"the namespace {DEFAULT_NAMESPACE!r} cannot be deleted")
        if command.name not in self.by_name:
            return not_found(command.name)
        return self._store(state, {name: each for name, each in self.by_name.items() if name != command.name})

    def _store(self, state: MachineState, by_name: dict[str, Namespace]) -> Done:
        self.by_name = by_name
        state.write(Table.META, NAMESPACES_KEY, self.record())
        return Done()


def not_found(name: str) -> NamespaceNotFound:
    return NamespaceNotFound(
        f"the namespace {name!r} does not exist; check the name with `tq-admin namespaces list`, or run"
        f" `tq-admin namespaces create {name}`"
    )
