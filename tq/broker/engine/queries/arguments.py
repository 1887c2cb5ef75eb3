"""Renders payloads as one line, for task lists and search. What a list shows is what a search matches."""

from __future__ import annotations

import json

from tq.broker.storage import keys
from tq.broker.storage.store import Store
from tq.broker.tables import Table
from tq.payloads import DISPLAY_BYTES_MAX, encryption_key_id, readable_payload

SUMMARY_CHARS_MAX = 200
RAW_BYTES_MAX = 256 * 1024
"""How much of a payload that is not decoded is searched as UTF-8 text."""
PAGE_READ_BYTES_MAX = 16 * 1024 * 1024
PAGE_DECODED_BYTES_MAX = 256 * 1024
"""Decoding takes up to 0.3 s per megabyte, and commits wait for it."""


def read_payload(store: Store, seq: int) -> bytes:
    return store.get(Table.PAYLOAD, keys.seq_key(seq)) or b""


def searchable_text(payload: bytes) -> str:
    """Return the arguments in full, or the strings near the start of a large or binary payload."""
    text = _render_payload(payload)
    return payload[:RAW_BYTES_MAX].decode(errors="replace") if text is None else text


def summarize(payload: bytes) -> str:
    """Return a short printable line such as `4017, currency="EUR"`, or the size if it cannot be decoded."""
    text = _render_payload(payload)
    if text is None:
        return _size(payload)
    line = " ".join(text[: 4 * SUMMARY_CHARS_MAX].split())
    if not line.isprintable():
        line = "".join(letter if letter.isprintable() else repr(letter)[1:-1] for letter in line)
    is_cut = len(line) > SUMMARY_CHARS_MAX or len(text) > 4 * SUMMARY_CHARS_MAX
    return f"{line[: SUMMARY_CHARS_MAX - 1]}…" if is_cut else line


class PageArguments:
    """Summarizes the payloads of one page, within a budget."""

    def __init__(self) -> None:
        self._read_left = PAGE_READ_BYTES_MAX
        self._decoded_left = PAGE_DECODED_BYTES_MAX

    def read(self, store: Store, seq: int) -> str:
        """Summarize a stored payload, on the disk thread. Past the budget, return an ellipsis."""
        return self.of(read_payload(store, seq)) if self._read_left > 0 else "…"

    def of(self, payload: bytes) -> str:
        """Past the budget, return only the payload's size."""
        self._read_left -= len(payload)
        if encryption_key_id(payload) is not None:
            return summarize(payload)
        if len(payload) > min(self._decoded_left, DISPLAY_BYTES_MAX):
            return _size(payload)
        self._decoded_left -= len(payload)
        return summarize(payload)


def _size(payload: bytes) -> str:
    return f"({len(payload):,} bytes)" if payload else ""


def _render_payload(payload: bytes) -> str | None:
    readable = readable_payload(payload)
    if readable is None:
        return None
    match readable.value:
        case {"key_id": key_id} if readable.format == "encrypted":
            return f"(encrypted with the key {key_id})"
        case str(text) if readable.format == "text":
            return text
        case {"args": list(args), "kwargs": dict(kwargs), **rest} if not rest:
            named = (f"{name}={_render(value)}" for name, value in kwargs.items())
            return ", ".join([*map(_render, args), *named])
    return _render(readable.value)


def _render(value: object) -> str:
    """Format like JSON but without escapes, so that a search finds strings as they were written."""
    if isinstance(value, str):
        return f'"{value}"'
    if isinstance(value, list):
        return f"[{', '.join(map(_render, value))}]"
    if isinstance(value, dict):
        return "{" + ", ".join([f'"{key}": {_render(item)}' for key, item in value.items()]) + "}"
    return str(value) if type(value) is int else json.dumps(value)
