"""Rejects requests that an older broker would not understand.

A broker ignores trailing fields that it does not know, so only the sender can keep an option from being
dropped silently.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any, get_args, get_type_hints

from tq.errors import UPGRADE_RETRY_MS, Unsupported
from tq.messages import Request
from tq.model.bounds import Since, marker_of
from tq.protocol.operations import OPERATIONS


def check_supported(request: Request, version: int) -> None:
    """Raise Unsupported, naming the request or field, if it needs a protocol newer than `version`."""
    cls = type(request)
    name, needed = cls.__name__, OPERATIONS[cls].since
    if needed <= version:
        name, needed = next(_new_values(request, name, version), (name, needed))
    if needed > version:
        raise Unsupported(
            f"{name} requires protocol version {needed}, but the broker supports version {version}; "
            "upgrade the broker",
            retry_after_ms=UPGRADE_RETRY_MS,
        )


def _new_values(value: Any, path: str, version: int) -> Iterator[tuple[str, int]]:
    """Yield the path and version of each field newer than `version` that differs from its default."""
    if hasattr(value, "_fields"):
        for name, since in _fields_to_check(value.__class__, version):
            if since <= version:
                yield from _new_values(getattr(value, name), f"{path}.{name}", version)
            elif getattr(value, name) != value._field_defaults[name]:
                yield f"{path}.{name}", since
    elif isinstance(value, (tuple, list)):
        for index, item in enumerate(value):
            yield from _new_values(item, f"{path}[{index}]", version)


@cache
def _fields_to_check(cls: type, version: int) -> tuple[tuple[str, int], ...]:
    """Return the name and version of each field that is newer than `version` or contains one that is."""
    fields = []
    for name, hint in get_type_hints(cls, include_extras=True).items():
        since = marker_of(hint, Since) or Since(1)
        if (since.version > version and not since.is_hint) or _contains_new_field(hint, version):
            fields.append((name, since.version))
    return tuple(fields)


def _contains_new_field(hint: Any, version: int) -> bool:
    if isinstance(hint, type) and hasattr(hint, "_fields"):
        return bool(_fields_to_check(hint, version))
    return any(_contains_new_field(arg, version) for arg in get_args(hint))
