"""Reads the two forms of serde that pydantic does not: bytes as a list of numbers, and a Duration."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache
from types import UnionType
from typing import Any, Union, get_args, get_origin

from tq.app.framework.annotations import bare, hints_by_key, is_root_model

CLASSES_REMEMBERED_MAX = 1_024
_NUMBER_LISTS = (Any, object, list, list[int], list[Any], Sequence[int])
_remembered_hints = lru_cache(CLASSES_REMEMBERED_MAX)(hints_by_key)


def from_serde(hint: Any, value: Any) -> Any:
    """Convert the parts of a JSON value that `hint` declares as bytes or timedelta, if they fit."""
    if not isinstance(value, list | dict):
        return value
    hint = bare(hint)
    origin, args = get_origin(hint) or hint, get_args(hint)
    if origin in (Union, UnionType):
        return _from_union(args, value)
    if not isinstance(origin, type):
        return value
    if origin in (bytes, bytearray):
        is_bytes = isinstance(value, list) and all(type(each) is int and 0 <= each <= 255 for each in value)
        return origin(value) if is_bytes else value
    if origin is timedelta:
        return _from_duration(value)
    if fields := _hints_of(hint):
        return _from_record(origin, fields, value)
    return _from_container(origin, args, value) if args else value


def _from_union(members: tuple[Any, ...], value: Any) -> Any:
    """Use the first member that changes the value, starting with the records that have most of its keys."""
    if isinstance(value, list) and any(member in _NUMBER_LISTS for member in members):
        return value
    keys = value.keys() if isinstance(value, dict) else set()

    def shared_keys(member: Any) -> int:
        return len(keys & _hints_of(bare(member)).keys())

    converted = (from_serde(member, value) for member in sorted(members, key=shared_keys, reverse=True))
    return next((each for each in converted if each != value), value)


def _from_duration(value: Any) -> Any:
    match value:
        case {"secs": int(seconds), "nanos": int(nanos)}:
            return timedelta(seconds=seconds, microseconds=nanos // 1000)
    return value


def _from_record(cls: Any, fields: Mapping[str, Any], value: Any) -> Any:
    if is_root_model(cls):
        return from_serde(fields["root"], value)
    if isinstance(value, dict):
        converted = {key: from_serde(fields.get(key), each) for key, each in value.items()}
        if getattr(cls, "model_config", {}).get("strict") and converted != value:
            # It is no longer JSON, and only in JSON does a strict model accept text for dates and UUIDs.
            with suppress(ValueError):
                return cls.model_validate(converted, strict=False)
        return converted
    return _from_container(tuple, tuple(fields.values()), value) if issubclass(cls, tuple) else value


def _from_container(origin: type, args: tuple[Any, ...], value: Any) -> Any:
    if isinstance(value, dict):
        is_map = issubclass(origin, Mapping)
        return {key: from_serde(args[-1], each) for key, each in value.items()} if is_map else value
    if origin is tuple and args[-1] is not Ellipsis:
        return list(map(from_serde, args, value)) + value[len(args) :]
    return [from_serde(args[0], each) for each in value]


def _hints_of(hint: Any) -> Mapping[str, Any]:
    try:
        return _remembered_hints(hint)
    except TypeError:  # an argument has metadata that cannot be hashed
        return hints_by_key(hint)
