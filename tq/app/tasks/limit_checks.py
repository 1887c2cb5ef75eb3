"""Warns about limits that are valid but unlikely to do what their author meant."""

import re
from collections.abc import Iterator
from fractions import Fraction

from tq.app.hints import warn_once
from tq.app.tasks.definition import Definition
from tq.client.flow import Breaker, Concurrency, Rate, listed
from tq.model.parsing import parse_rate
from tq.model.task import PAUSE_ALL

_FIELD = re.compile(r"\{[^{}]*\}")


class LimitChecks:
    """Remembers the limits that one App's tasks declare."""

    def __init__(self) -> None:
        self._first: dict[tuple[type, str, str], tuple[str, Concurrency | Rate]] = {}
        """The first task type to declare each limit, with that limit, to compare later declarations with.

        It is keyed by kind of limit, name, and key without parameters.
        """

    def check(self, definition: Definition) -> None:
        task, options = definition.name, definition.options
        concurrency, rates = listed(options.concurrency, Concurrency), listed(options.rate, Rate)
        breakers = [options.breaker] if options.breaker else []
        limits: list[Concurrency | Rate | Breaker] = [*concurrency, *rates, *breakers]
        for limit in limits:
            for text in (*_name_problems(limit.name), *self._size_problems(task, limit)):
                warn_once(f"task {task!r}: {text}")

    def _size_problems(self, task: str, limit: Concurrency | Rate | Breaker) -> Iterator[str]:
        """Compare a limit's size with that of other tasks.

        A breaker has no size: each task applies its own numbers.
        """
        if isinstance(limit, Breaker):
            return
        name = limit.name or task
        other, first = self._first.setdefault((type(limit), name, _FIELD.sub("{}", limit.key)), (task, limit))
        if other != task and _size(first) != _size(limit):
            yield (
                f"the limit {name!r} is {_shown(limit)} here, but {_shown(first)} in task {other!r}, and each"
                " send resizes it for both; give them one size, or different names"
            )


def _name_problems(name: str) -> Iterator[str]:
    if _FIELD.search(name):
        yield f"a limit's name is not a template, so all calls share {name!r}; write key={name!r}"
    elif name == PAUSE_ALL:
        yield f"a limit's name is not a pattern, and pause={name!r} means pause=True; choose another name"


def _size(limit: Concurrency | Rate) -> tuple[Fraction | int, int]:
    if isinstance(limit, Rate):
        return Fraction(*parse_rate(limit.rate)), limit.burst
    return limit.limit, limit.ordered


def _shown(limit: Concurrency | Rate) -> str:
    if isinstance(limit, Rate):
        return f"{limit.rate} with a burst of {limit.burst}"
    return f"{limit.limit} at a time{', in order' if limit.ordered else ''}"
