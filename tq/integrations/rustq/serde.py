"""Writes Python values as JSON in the forms that Rust's serde gives their counterparts."""

import json
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address, IPv6Address
from pathlib import PurePath
from typing import Any
from uuid import UUID

DECIMAL_EXPONENT_MAX = 1_000
"""The largest exponent of a Decimal. Decimals are written without one, so this bounds the zeros."""
_SCALARS = (str, int, float, bool, type(None))


def dumps(value: object) -> bytes:
    """Serialize a value to JSON as serde would.

    Raises TypeError or ValueError, naming the field, or RecursionError.
    """
    try:
        return encode(value).encode()
    except TypeError, ValueError:
        # The encoder neither converts keys nor says where it failed.
        return encode(_plain(value, "")).encode()


def _simpler(value: Any) -> object:
    """Convert one value that `json` does not know. The result may contain others."""
    if is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if hasattr(type(value), "__attrs_attrs__"):
        return {field.name: getattr(value, field.name) for field in value.__attrs_attrs__}
    if hasattr(type(value), "model_dump"):  # pydantic's JSON mode would write bytes as text
        return value.model_dump(by_alias=True)
    if isinstance(value, bytes | bytearray | set | frozenset):
        return list(value)
    if isinstance(value, timedelta) and value >= timedelta(0):
        return {"secs": value // timedelta(seconds=1), "nanos": value.microseconds * 1000}
    return value.value if isinstance(value, Enum) else _text(value)


def _text(value: object) -> str:
    if isinstance(value, datetime) and value.utcoffset() == timedelta(0):
        return f"{value.replace(tzinfo=None).isoformat()}Z"
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Decimal):
        if not value.is_finite() or abs(value.adjusted()) > DECIMAL_EXPONENT_MAX:
            raise ValueError(f"a Decimal must be finite, with an exponent within ±{DECIMAL_EXPONENT_MAX}")
        return format(value, "f")
    is_url = hasattr(type(value), "unicode_string")  # pydantic's
    if is_url or isinstance(value, UUID | PurePath | IPv4Address | IPv6Address):
        return str(value)
    raise TypeError(f"{type(value).__name__} is not JSON serializable")


encode = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False, default=_simpler).encode
"""The shared JSON encoder. Creating one costs more than using it."""


def _plain(value: object, path: str) -> object:
    """Convert a value and its keys to JSON's types."""
    if isinstance(value, dict):
        return {_key(key, path): _plain(each, f"{path}.{key}") for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(each, f"{path}.{position}") for position, each in enumerate(value)]
    try:
        if isinstance(value, _SCALARS):
            encode(value).encode()  # Raises for NaN and for unpaired surrogates.
            return value
        simpler = _simpler(value)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{path[1:]:.200}: {error}" if path else str(error)) from error
    return _plain(simpler, path)


def _key(key: object, path: str) -> object:
    plain = _plain(key, path)
    if not isinstance(plain, _SCALARS):
        raise TypeError(f"{path[1:] or 'the value':.200} has a key of type {type(key).__name__}")
    return plain
