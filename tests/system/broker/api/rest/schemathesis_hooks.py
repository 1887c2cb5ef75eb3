"""Loaded by Schemathesis: what no schema can say of a body."""

from typing import Any
from uuid import UUID
from zlib import crc32

import httpx
import schemathesis

from tq.model.limits import FINGERPRINT_CHARS_MAX
from tq.model.task import (
    BLOCKED,
    CANCELLED,
    COMPLETED,
    DEAD_LETTER,
    DEPENDENCIES_MAX,
    EXPIRED,
    SCHEDULED,
    STATE_OF_STATUS,
)

ALL = set(STATE_OF_STATUS.values())
ENDED = {COMPLETED, DEAD_LETTER, CANCELLED, EXPIRED}
CHANGEABLE = {
    "cancel": ALL - ENDED,
    "replay": {SCHEDULED, BLOCKED},
    "retry": {DEAD_LETTER, CANCELLED},
    "delete": ENDED,
}
"""The states that a change of many tasks can change, by the last word of its path."""


@schemathesis.hook  # type: ignore[untyped-decorator]
def before_call(context: object, case: Any, kwargs: object) -> None:
    """Dependencies are ids of tasks that exist: a well-formed list of invented ones is refused, and rightly.

    So are two different tasks with one id, and a bulk action that their status does not allow.
    """
    if not isinstance(case.body, dict):
        return
    tasks = case.body.get("tasks")
    if isinstance(tasks, list):
        _part(tasks)
    chosen = case.body.get("filter")
    if isinstance(chosen, dict):
        _make_possible(chosen, case.operation.path.rpartition("/")[2])
    for task in [case.body, *(tasks if isinstance(tasks, list) else [])]:
        if isinstance(task, dict) and _is_well_formed(task.get("dependencies")):
            del task["dependencies"]
        if isinstance(task, dict):
            _separate_limits(task.get("concurrency_limits"))
            _separate_unique_key(task)
            _separate_limits(task.get("rates"))


@schemathesis.hook  # type: ignore[untyped-decorator]
def after_call(context: object, case: Any, response: Any) -> None:
    """Lift the quotas that a case has set on `default`, which would refuse the other cases' tasks."""
    url = str(response.request.url)
    if response.request.method == "PATCH" and url.endswith("/namespaces/default"):
        lifted = {"max_waiting": None, "submit_rate": None}
        httpx.patch(url, json=lifted, timeout=60, trust_env=False, verify=False).raise_for_status()


def _separate_limits(limits: object) -> None:
    """The limits of a task have different names, and only one is ordered."""
    names, has_ordered = [], False
    for limit in limits if isinstance(limits, list) else ():
        if not isinstance(limit, dict):
            continue
        if limit.get("name") in names:
            del limit["name"]
        elif limit.get("name"):
            names.append(limit["name"])
        if limit.get("ordered") is True and limit.get("limit") == 1:
            limit["ordered"], has_ordered = not has_ordered, True


def _make_possible(chosen: dict[str, object], action: str) -> None:
    """Take out of a well-formed filter what this action has nothing to do with."""
    possible, status, fingerprint = CHANGEABLE.get(action), chosen.get("status"), chosen.get("fingerprint")
    if possible and isinstance(status, str) and STATE_OF_STATUS.get(status, -1) in ALL - possible:
        del chosen["status"]
    is_well_formed = isinstance(fingerprint, str) and len(fingerprint) <= FINGERPRINT_CHARS_MAX
    if action in ("cancel", "replay") and is_well_formed:
        del chosen["fingerprint"]


def _part(tasks: list[object]) -> None:
    """An id of its own to each, so that none is refused for another's."""
    seen: set[str] = set()
    for task in tasks:
        if isinstance(task, dict) and isinstance(task.get("task_id"), str):
            if task["task_id"].lower() in seen:
                del task["task_id"]
            else:
                seen.add(task["task_id"].lower())


def _is_well_formed(dependencies: object) -> bool:
    if not isinstance(dependencies, list) or len(dependencies) > DEPENDENCIES_MAX:
        return False
    try:
        return len({UUID(each) for each in dependencies}) == len(dependencies)
    except ValueError, TypeError, AttributeError:
        return False


def _separate_unique_key(task: dict[str, Any]) -> None:
    """A key that a task of another type holds is refused, so a valid one gets its type."""
    key = task.get("unique_key")
    if isinstance(key, str) and 0 < len(key) <= 50 and key.isprintable():
        task["unique_key"] = f"{key}/{crc32(ascii(task.get('task_type')).encode())}"
