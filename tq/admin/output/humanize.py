"""Pure functions that format durations, sizes and payloads for display."""

import json
import re
from collections.abc import Callable

from tq.model.parameters import NamedArguments, render_call
from tq.model.payloads import Readable, without_ciphertext

BYTES_SHOWN_MAX = 4096
"""The most bytes that tables show of a payload or result. `--format json` prints them in full."""
BAR_CELLS = 40
INDENT = "  "

_UNITS = (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000))
_NOT_PLAIN = re.compile(r"[^\n -~]")
_SIZES = ("KB", "MB", "GB", "TB")


def duration(ms: int) -> str:
    """Format a duration with its two largest units: `3m 12s`, `2d 5h`, or `850ms` below a second."""
    if ms < 1000:
        return f"{max(ms, 0)}ms"
    parts = []
    for unit, size_ms in _UNITS:
        count, ms = divmod(ms, size_ms)
        parts.append(f"{count}{unit}" if count else "")
    first = next(position for position, part in enumerate(parts) if part)
    return " ".join(part for part in parts[first : first + 2] if part)


def age(then_ms: int, now_ms: int) -> str:
    """Format the time since `then_ms`: `-` if it is unset, `in 5m` if it is in the future."""
    if not then_ms:
        return "-"
    return duration(now_ms - then_ms) if then_ms <= now_ms else f"in {duration(then_ms - now_ms)}"


def size(count: int) -> str:
    """Bytes in powers of 1024: `1.5 MB`."""
    if count < 1024:
        return f"{count} B"
    amount, unit = count / 1024, 0
    while amount >= 1024 and unit < len(_SIZES) - 1:
        amount, unit = amount / 1024, unit + 1
    return f"{amount:.1f} {_SIZES[unit]}"


def number(count: int) -> str:
    """Format a number with commas, as in `1,234,567`."""
    return f"{count:,}"


def escape_line(text: str) -> str:
    """Escape control characters, so that task data cannot send escape sequences to the terminal."""
    return "".join(
        letter if letter.isprintable() else repr(letter)[1:-1] for letter in without_ciphertext(text)
    )


def escape_lines(text: str) -> str:
    """Like `escape_line`, but keeps line breaks."""
    return "\n".join(escape_line(line.expandtabs()) for line in without_ciphertext(text).splitlines())


def indent_further_lines(text: str) -> str:
    """Keep the lines of a task's text from passing for tq-admin's own, which start in the first column."""
    first, *further = text.splitlines() or [""]
    return "\n".join([first, *(INDENT + line if line else "" for line in further)])


def json_text(value: object, *, indent: int | None = None) -> str:
    """Like `json.dumps`. It keeps the letters of every script, and escapes whatever is not printable."""
    return escape_unprintable(
        json.dumps(value, indent=indent, ensure_ascii=False), lambda c: json.dumps(c)[1:-1]
    )


def escape_unprintable(text: str, escape: Callable[[str], str]) -> str:
    """Apply `escape` to each character that is neither printable nor a newline."""
    return _NOT_PLAIN.sub(lambda found: found[0] if found[0].isprintable() else escape(found[0]), text)


def data(content: bytes) -> str:
    """Format a payload or result as indented JSON, text or hexadecimal, truncated if long."""
    shown, more = content[:BYTES_SHOWN_MAX], len(content) - BYTES_SHOWN_MAX
    tail = f"\n... {number(more)} bytes more" if more > 0 else ""
    try:
        # Truncation may split a multi-byte character.
        text = shown.decode(errors="strict" if not tail else "ignore")
    except UnicodeDecodeError:
        return _hexadecimal(shown) + tail
    if any(not (letter.isprintable() or letter in "\n\r\t") for letter in without_ciphertext(text)):
        return _hexadecimal(shown) + tail
    return escape_lines((None if tail else _indent_json(text)) or indent_further_lines(text)) + tail


def decoded(content: bytes, readable: Readable | None) -> str:
    """Like `data`, but shows serialized arguments and return values as JSON."""
    if readable is not None and readable.format == "encrypted":
        return f"encrypted with the key {readable.value['key_id']!r}"
    if readable is not None and readable.format == "offloaded":
        return json.dumps(readable.value)
    if readable is not None and readable.format in ("call", "msgpack"):
        text = escape_lines(json_text(readable.value, indent=2))
        return text if len(text) <= BYTES_SHOWN_MAX else f"{text[:BYTES_SHOWN_MAX]}\n... truncated"
    return data(content)


def call_text(arguments: NamedArguments) -> str:
    """Format as `order_id=7, note='x'`."""
    text = escape_line(render_call(arguments))
    return text if len(text) <= BYTES_SHOWN_MAX else f"{text[:BYTES_SHOWN_MAX]}\n... truncated"


def bar(part: int, whole: int) -> str:
    """Draw a bar of up to BAR_CELLS cells. Any positive value is visible."""
    if part <= 0 or whole <= 0:
        return ""
    eighths = max(1, part * BAR_CELLS * 8 // whole)
    full, rest = divmod(min(eighths, BAR_CELLS * 8), 8)
    return "█" * full + (" ▏▎▍▌▋▊▉"[rest] if rest else "")


def _indent_json(text: str) -> str | None:
    try:
        document = json.loads(text)
    except ValueError, RecursionError:
        return None
    return json_text(document, indent=2) if isinstance(document, dict | list) else None


def _hexadecimal(content: bytes) -> str:
    return content.hex(" ", -4)
