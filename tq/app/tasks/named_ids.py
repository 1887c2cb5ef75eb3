"""Derives a task's id from its type and a business key. No release may change the formula."""

from contextlib import suppress
from uuid import NAMESPACE_URL, UUID, uuid5

from tq.errors import BadRequest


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


def _text_of(key: object) -> str:
    """Return a key as text. A subclass, such as an enum, counts as its plain value."""
    if isinstance(key, str):
        return str.__str__(key)
    if isinstance(key, int) and not isinstance(key, bool):
        return int.__repr__(key)
    return str(key) if isinstance(key, UUID) else ""
