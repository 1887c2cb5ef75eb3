"""Looks at a run's asyncio tasks before a wait ends it, so that none is cut off unnoticed."""

import asyncio
from collections.abc import Callable, Collection
from typing import Any

from tq.app.interpreter.asyncio_internals import Awaiting, find_family, has_timeout

CHECKS_MAX = 2_000
"""How often the end of a run is put off for branches that are still running. One may never stop."""


class Branches:
    """The asyncio tasks that a task's function has started, on one event loop."""

    def __init__(self, handler_id: int, warn: Callable[[str, str], None]) -> None:
        self._handler_id = handler_id
        self._warn = warn
        self._family: dict[asyncio.Task[Any], Awaiting] = {}
        self._checks = 0

    def look(self, known: Collection[asyncio.Task[Any]]) -> bool:
        """Return whether any has moved since the last look. known: those that have begun an operation."""
        before, self._family = self._family, self._find(known)
        self._checks += 1
        is_running = any(each.future is None or each.future.done() for each in self._family.values())
        has_moved = len(self._family) > 1 and before != self._family
        return self._checks <= CHECKS_MAX and (is_running or has_moved)

    def can_go_on(self, known: Collection[asyncio.Task[Any]], waiting: Collection[asyncio.Task[Any]]) -> bool:
        """Whether any that is not `waiting` is running, or awaits a timer, a thread or I/O."""
        family = self._find(known)
        return any(not each.needs_other_task for task, each in family.items() if task not in waiting)

    def can_any_go_on(self, branches: Collection[asyncio.Task[Any]]) -> bool:
        """Whether any of these branches, or a task that it awaits, can go on by itself."""
        family = find_family(branches, self._handler_id)
        return any(
            not awaiting.needs_other_task and id(task) != self._handler_id
            for task, awaiting in family.items()
        )

    def has_busy_branch(self, waiting: Collection[asyncio.Task[Any]]) -> bool:
        """Whether, at the last look, a branch that is not `waiting` awaited a timer, a thread or I/O."""
        return any(task not in waiting and not each.needs_other_task for task, each in self._family.items())

    def only_wait_for(self, waiting: Collection[asyncio.Task[Any]]) -> bool:
        """Whether, at the last look, the task's function and all branches depended on these waits alone."""
        return any(id(task) == self._handler_id for task in self._family) and all(
            (task in waiting or awaiting.needs_other_task) and not has_timeout(task)
            for task, awaiting in self._family.items()
        )

    def forget(self) -> None:
        """Forget the last look at the branches, because the run goes on after all."""
        self._family = {}
        self._checks = 0

    def _find(self, known: Collection[asyncio.Task[Any]]) -> dict[asyncio.Task[Any], Awaiting]:
        family = find_family(known, self._handler_id)
        if all(id(task) != self._handler_id for task in family):  # as below a TaskGroup of anyio
            handler = [task for task in asyncio.all_tasks() if id(task) == self._handler_id]
            family |= find_family(handler, self._handler_id)
        return family

    def warn_of_cut_off(self, waiting: Collection[asyncio.Task[Any]]) -> None:
        """Warn of the branches that awaited a timer, a thread or I/O at the last look, except `waiting`."""
        for task, awaiting in self._family.items():
            if task not in waiting and not awaiting.needs_other_task:
                self._warn(
                    "branch_cut_off",
                    f"a wait ends the run while the branch {awaiting.describe()} awaits something outside a"
                    " step, so it goes no further until the task wakes; do that in a step or with ctx.asleep,"
                    " or put the branch in a `with ctx.keep_running():` block",
                )
        self._family = {}
