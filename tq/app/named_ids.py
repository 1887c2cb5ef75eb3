"""Derives a task's id from its type and a business key. No release may change the formula."""

from __future__ import annotations

from contextlib import suppress
from uuid import NAMESPACE_URL, UUID, uuid5

from tq.app.hints import warn_once
from tq.errors import BadRequest
from tq.workflow import Composite, Node


class NamedId(str):
    """A `task_id` that `named` has set. Unlike any other, it excludes unique keys and debounce."""

    __slots__ = ()


def named_id(task_type: str, key: object) -> NamedId:
    """Return the id of the task that has this type and key.

    Raises BadRequest unless the key is a non-empty string, an integer or a UUID.
    """
    with suppress(ValueError):  # a lone surrogate, or an integer with thousands of digits
        if text := _text_of(key):
            return NamedId(uuid5(NAMESPACE_URL, f"tq:{task_type}\n{text}"))
    shown = "an integer of this size" if type(key) is int else f"{key!r:.80}"
    raise BadRequest(
        f"{task_type}.named: the key must be a non-empty string, an integer or a UUID, not {shown}"
    )


def warn_of_named_children(parent: str, child: Node) -> None:
    """Warn of each task whose id is derived from a name. Call it for a parent that has started over."""
    if isinstance(child, Composite):
        for member in child.members:
            warn_of_named_children(parent, member)
    elif child.task.task_id and UUID(bytes=child.task.task_id).version == 5:
        warn_once(
            f"{parent} has started over, which deletes its earlier children, and calls {child.task.task_type}"
            " by a name. If it has used that name before, the child has the old idempotency keys, so its"
            " charges and once.step writes are skipped; put ctx.restarts in the name"
        )


def _text_of(key: object) -> str:
    """A subclass, such as an enum, counts as its plain value."""
    if isinstance(key, str):
        return str.__str__(key)
    if isinstance(key, int) and not isinstance(key, bool):
        return int.__repr__(key)
    return str(key) if isinstance(key, UUID) else ""
