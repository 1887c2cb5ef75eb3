"""Notices that a task's own declaration has changed since its first step was saved."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from inspect import Parameter
from typing import TYPE_CHECKING, NamedTuple
from zlib import crc32

from tq.app.steps.saved.value_facts import SCALAR_TYPES, describe_change, facts_of

if TYPE_CHECKING:
    from tq.app.tasks.definition import Definition

DECLARATIONS_MAX = 256
PARAMETERS_MAX = 32
"""How many of a task's positional parameters are checked for a changed order after a deploy."""


class TaskCall(NamedTuple):
    """A task's definition and arguments, as a worker calls it.

    problem: why the arguments could not be decoded, or an empty string.
    """

    definition: Definition
    args: Sequence[object] = ()
    kwargs: Mapping[str, object] = {}
    problem: str = ""

    def describe_problem(self, error: BaseException) -> str:
        """Say why the call, which ended with `error`, could not be made, or return an empty string."""
        if self.problem or self.definition.is_raw or not isinstance(error, TypeError):
            return self.problem
        return self.definition.call_problem(len(self.args), self.kwargs)


class TaskFacts(NamedTuple):
    """The parts of a task's declaration that are saved with its first step.

    parameters: checksums of the names that receive the positional arguments.
    options: a checksum of the declared queue and timeout. values: see `value_facts`.
    """

    parameters: Sequence[int]
    options: int
    values: Sequence[str]

    @classmethod
    def of(cls, call: TaskCall) -> TaskFacts:
        values = [*call.args, *call.kwargs.values()]
        is_plain = SCALAR_TYPES.issuperset(map(type, values))
        parameters, options = _checksums(call.definition, len(call.args))
        return cls(parameters, options, [] if is_plain else facts_of(values, call.definition.encryption))

    def describe_change(self, call: TaskCall) -> str:
        """Say how this code misreads the task's arguments, or return an empty string."""
        for position, name in enumerate(_receivers(call)):
            checksum = crc32(name.encode())
            if checksum in self.parameters and self.parameters.index(checksum) != position:
                return f"the parameter {name!r} has moved, so it receives the argument of another"
        return describe_change([*call.args, *call.kwargs.values()], self.values, call.definition.encryption)


@lru_cache(DECLARATIONS_MAX)
def _checksums(definition: Definition, positional: int) -> tuple[list[int], int]:
    names, options = _receivers(TaskCall(definition, range(positional))), definition.options
    return [crc32(name.encode()) for name in names], crc32(repr((options.queue, options.timeout)).encode())


def _receivers(call: TaskCall) -> list[str]:
    parameters = call.definition.signature.parameters.values()
    names = [each.name for each in parameters if each.kind <= Parameter.POSITIONAL_OR_KEYWORD]
    return names[: min(len(call.args), PARAMETERS_MAX)]
