"""Notices a saved value that still decodes, but no longer means what it meant.

A *fact* is a line of text about a decoded value: the member that an enum's number stands for, or a field
whose value does not have its annotated type. A replay compares its own facts with the saved ones.
"""

from collections.abc import Iterator, Sequence
from enum import Enum
from functools import lru_cache
from itertools import islice
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

from tq.app.values.annotations import class_hints
from tq.app.values.classes import builtin_converter
from tq.app.values.encryption import Encryption, decrypt_text, encrypt_text

OBJECTS_MAX = 100
"""The most containers and records in a step's result that are inspected for enums and field types."""
ITEMS_MAX = 20
"""The most items of one container that are inspected for enums and field types."""
FACTS_MAX = 8
CLASSES_MAX = 1_024

SCALAR_TYPES = frozenset({NoneType, bool, int, float, str, bytes})
_ACCEPTED: dict[object, tuple[type, ...]] = {
    bool: (bool,),
    int: (int, bool),
    float: (float, int, bool),
    str: (str,),
    bytes: (bytes,),
    NoneType: (),
}


def facts_of(value: object, keys: Encryption | None) -> list[str]:
    """Describe a value's enum members and mistyped fields, as the lines of text that are saved with it."""
    facts = islice(_find(value), FACTS_MAX)
    return [fact if keys is None else f"[encrypted:{encrypt_text(fact, keys)}]" for fact in facts]


def describe_change(value: object, stored: Sequence[str], keys: Encryption | None) -> str:
    """Say how a decoded value contradicts the facts that were saved with it, or return an empty string."""
    saved = [decrypt_text(each, keys) for each in stored]
    for fact, each in islice(_find(value).items(), FACTS_MAX):
        if fact in saved:
            continue
        if not isinstance(each, Enum):
            if len(saved) < FACTS_MAX:
                return fact
            continue
        number = fact.rpartition(" ")[0] + " "
        for name in (old.removeprefix(number) for old in saved if old.startswith(number)):
            if type(each).__members__.get(name, each) is not each:  # otherwise it was only renamed
                change = f"{name} is now read as {each.name}" if keys is None else "the numbers have changed"
                return f"in {type(each).__name__}, {change}; give each member a fixed value"
    return ""


def _find(value: object) -> dict[str, object]:
    """Map each fact about a value, such as an enum member's number, to the object that it describes."""
    found: dict[str, object] = {}
    pending: list[Any] = [value]
    for each in islice(pending, OBJECTS_MAX):
        cls: Any = type(each)
        if cls is list or cls is tuple or cls is dict:
            items = islice(each.values() if cls is dict else each, ITEMS_MAX)
            pending += [item for item in items if type(item) not in SCALAR_TYPES]
        elif issubclass(cls, Enum):
            if type(each.value) is int:
                found[f"{cls.__name__} {each.value} {each.name}"] = each
        else:
            for name, accepted in _fields_of(cls):
                field = getattr(each, name, None)
                if type(field) not in SCALAR_TYPES:
                    pending.append(field)
                elif accepted and field is not None and type(field) not in accepted:
                    found[f"{cls.__name__}.{name} holds a {type(field).__name__}"] = each
    return found


@lru_cache(CLASSES_MAX)
def _fields_of(cls: type) -> list[tuple[str, tuple[type, ...]]]:
    """Return a record's fields, each with the types that it accepts if its annotation is a scalar."""
    if builtin_converter(cls) is None:
        return []
    hints = {name: each.type for name, each in getattr(cls, "__dataclass_fields__", {}).items()}
    return [(name, tuple(_accepted(hint))) for name, hint in (hints | class_hints(cls)).items()]


def _accepted(hint: Any) -> Iterator[type]:
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    if all(isinstance(each, type) and each in _ACCEPTED for each in members):
        for each in members:
            yield from _ACCEPTED[each]
