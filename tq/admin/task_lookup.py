"""Finds the task that an operator names by its id, by a part of that, or by its type and key."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tq import messages
from tq.admin.session import call
from tq.clock import SystemClock
from tq.errors import BadRequest, TaskNotFound
from tq.model import ids
from tq.model.task import TaskView

if TYPE_CHECKING:
    from tq.client.sync.client import Client

SCAN_MS = 30_000
CANDIDATES_MAX = 20


def check_name(name: str, key: str | None) -> None:
    """Raise BadRequest if no lookup could find a task by this name."""
    if key is None and ids.parts_of(name) is None:
        try:
            ids.from_text(name)
        except BadRequest as error:
            raise BadRequest(f"{error.text}; for a named task, give its type and its key") from None


def find_task_id(client: Client, name: str, key: str | None) -> bytes:
    """Find a task's id by its name. Raises TaskNotFound, which lists the candidates if there are several."""
    if key is not None:
        from tq.app.tasks.named_ids import named_id  # deferred: no other command needs the App's modules

        return ids.from_text(named_id(name, key))
    try:
        return ids.from_text(name)
    except BadRequest:
        found = _search(client, name)
    if len(found) == 1:
        return found[0].task_id
    if not found:
        raise TaskNotFound(f"found no task whose id is like {name!r}")
    lines = [
        f"{ids.to_text(each.task_id)}  {each.task_type}  {each.status}" for each in found[:CANDIDATES_MAX]
    ]
    more = ["and more"] * (len(found) > CANDIDATES_MAX)
    raise TaskNotFound(
        "\n".join([f"several tasks have an id like {name!r}; give one of these:", *lines, *more])
    )


def _search(client: Client, part: str) -> list[TaskView]:
    """Find the tasks whose id has this part.

    Ids that begin alike were made together, so the search ends one page after its last match.
    """
    clock, cursor = SystemClock(), 0
    deadline_ms = clock.monotonic_ms() + SCAN_MS
    found: list[TaskView] = []
    while len(found) <= CANDIDATES_MAX and clock.monotonic_ms() < deadline_ms:
        page = call(client, messages.SearchTasks(part, cursor=cursor), messages.SearchPage)
        named = [task for task, match in zip(page.tasks, page.matches, strict=True) if match.field == "id"]
        is_past = bool(found) and not named
        found += named
        if is_past or not (cursor := page.next_cursor):
            break
    return found
