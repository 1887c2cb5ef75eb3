"""One parser per kind of value, shared by Python, the command lines, configuration files and REST.

Parsers ignore letter case and surrounding spaces, and raise BadRequest naming the field. For task ids, see
`tq.model.ids.from_text`.
"""

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from numbers import Real
from typing import NamedTuple, TypeAlias

from tq.errors import BadRequest
from tq.model.credentials import mask_address
from tq.model.namespaces import name_error
from tq.model.retry import DELAY_MS_MAX
from tq.model.task import (
    CANCELLED,
    COMPLETED,
    COST_MAX,
    DEAD_LETTER,
    IN_PROGRESS,
    LIMIT_SIZE_MAX,
    NAME_CHARS_MAX,
    PENDING,
    PRIORITY_MAX,
    RATE_PERIOD_MS_MAX,
    STATE_OF_STATUS,
    UNIT_COST,
    Priority,
    State,
)

Duration: TypeAlias = timedelta | float | str
Timestamp: TypeAlias = datetime | str

DURATION_MS_MAX = 100 * 365 * 24 * 3600 * 1000
"""The longest duration, 100 years. More is a unit mistake."""
_KEY_CHARS_KEPT = 200

_UNITS = {
    1: "ms msec msecs millis millisecond milliseconds",
    1000: "s sec secs second seconds",
    60_000: "m min mins minute minutes",
    3_600_000: "h hr hrs hour hours",
    86_400_000: "d day days",
    604_800_000: "w wk wks week weeks",
}
_UNIT_MS = {name: ms for ms, names in _UNITS.items() for name in names.split()}
_PIECE = re.compile(r"([0-9]*\.?[0-9]+)\s*([a-z]+)(?:,\s+|\s*)(?:and\s+)?")
_ISO_DURATION = re.compile(r"p((?:[0-9.]+[wd])*)(?:t((?:[0-9.]+[hms])+))?")
"""ISO 8601 without months and years, whose length varies."""
_ZONE_SUFFIX = re.compile(r"\s*(Z|UTC|GMT)$|\s+(?=[+-])")
_TEXT_CHARS_MAX = 64
_EXAMPLES = 'a timedelta, seconds, or a string like "30s", "5m", "1h30m", "7d"'


def duration_ms(value: Duration, name: str, *, allow_past: bool = False) -> int:
    """Parse a timedelta, seconds, or a string such as "250ms", "5min", "1 day", "1h30m" or "PT5M".

    A positive duration gives at least 1. With `allow_past`, a negative one gives 0 instead of an error.
    """
    if isinstance(value, timedelta):
        ms = value.total_seconds() * 1000
    elif isinstance(value, str):
        ms = _text_ms(value, name)
    elif isinstance(value, (int, float, Real)) and not isinstance(value, bool):
        ms = float(value) * 1000 if abs(value) < DURATION_MS_MAX else math.inf
    else:
        raise BadRequest(f"{name} is {value!r}; a duration is {_EXAMPLES}")
    if not (-DURATION_MS_MAX if allow_past else 0) <= ms <= DURATION_MS_MAX:
        raise BadRequest(f"{name} is {value!r}; a duration is from 0 to 100 years")
    return (round(ms) or 1) if ms > 0 else 0


def duration_s(value: Duration, name: str) -> float:
    """Like `duration_ms`, in seconds."""
    if type(value) is float and value.is_integer() and 0 < value * 1000 <= DURATION_MS_MAX:
        return value  # the timeout of every step's request
    return duration_ms(value, name) / 1000


def to_epoch_ms(value: Timestamp, name: str) -> int:
    """Parse a timestamp that has a time zone and is after 1970."""
    ms = round((parse_timestamp(value, name) - _EPOCH) / _MILLISECOND)
    if ms <= 0:
        raise BadRequest(f"{name} is {value!r}; it must be after 1970")
    return ms


def time_or_shift_ms(value: Timestamp | Duration, name: str) -> tuple[int, int]:
    """Parse a timestamp into (epoch ms, 0), or a duration, which may have a sign, into (0, ms)."""
    if isinstance(value, datetime) or (isinstance(value, str) and re.match(r"\s*\d{4}-\d\d", value)):
        return to_epoch_ms(value, name), 0
    advice = "for a point in time, pass a datetime or an ISO 8601 string with a zone"
    try:
        shift_ms = _signed_ms(value, name)
    except BadRequest as error:
        raise BadRequest(f"{error.text}; {advice}") from None
    if abs(shift_ms) > DELAY_MS_MAX:
        raise BadRequest(f"{name} is {value!r:.80}, which is a shift of more than a year; {advice}")
    return 0, shift_ms


def _signed_ms(value: Duration, name: str) -> int:
    if isinstance(value, str):
        is_earlier, size = value.startswith("-"), value[value.startswith(("+", "-")) :]
        return duration_ms(size, name) * (-1 if is_earlier else 1)
    return duration_ms(value, name, allow_past=True) or -duration_ms(-value, name)


def parse_timestamp(value: Timestamp, name: str, *, allow_naive: bool = False) -> datetime:
    """Parse a datetime or ISO 8601 string. A space may precede the time and the offset, `Z` or `UTC`."""
    timestamp = value
    if isinstance(timestamp, str):
        try:
            text = timestamp.strip().upper()
            if len(text) > _TEXT_CHARS_MAX:
                raise ValueError("too long")
            timestamp = datetime.fromisoformat(_ZONE_SUFFIX.sub(lambda found: "Z" if found[1] else "", text))
        except ValueError as error:
            raise BadRequest(f"{name} is {value!r:.80}, which is not an ISO 8601 time") from error
    if not isinstance(timestamp, datetime):
        raise BadRequest(f"{name} is {value!r}; expected a datetime or an ISO 8601 string")
    if timestamp.tzinfo is None and not allow_naive:
        raise BadRequest(f"{name} is {value!r}, which has no time zone; use datetime.now(timezone.utc) + ...")
    return timestamp


def from_epoch_ms(ms: int) -> datetime | None:
    """Return a UTC datetime, or None for 0."""
    return _EPOCH + ms * _MILLISECOND if ms else None


_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def _text_ms(text: str, name: str) -> float:
    rest = text.strip().lower()
    if len(rest) <= _TEXT_CHARS_MAX and (iso := _ISO_DURATION.fullmatch(rest)):
        rest = "".join(iso.groups(""))
    if not rest or len(rest) > _TEXT_CHARS_MAX:
        raise BadRequest(f"{name} is {text!r:.80}; a duration is {_EXAMPLES}")
    try:
        return float(rest) * 1000 if rest[-1].isdigit() else _pieces_ms(rest)
    except ValueError as error:
        raise BadRequest(f"{name} is {text!r:.80}; a duration is {_EXAMPLES}") from error


def _pieces_ms(text: str) -> float:
    total, at = 0.0, 0
    while at < len(text):
        piece = _PIECE.match(text, at)
        if piece is None or piece[2] not in _UNIT_MS:
            raise ValueError(text)
        total += float(piece[1]) * _UNIT_MS[piece[2]]
        at = piece.end()
    return total


_RATE = re.compile(r"([0-9]{1,9})\s*/\s*([0-9.]*)\s*([a-z].*)")


def parse_rate(value: str, name: str = "rate") -> tuple[int, int]:
    """Parse "10/s", "100/m" or "5/10s" to (count, period in milliseconds)."""
    found = _RATE.fullmatch(value.strip().lower()) if isinstance(value, str) else None
    if found is not None:
        with suppress(BadRequest):
            count, period_ms = int(found[1]), duration_ms((found[2] or "1") + found[3], name)
            if 1 <= count <= LIMIT_SIZE_MAX and 1 <= period_ms <= RATE_PERIOD_MS_MAX:
                return count, period_ms
    raise BadRequest(
        f"{name} is {value!r:.80}; a rate is 1 to {LIMIT_SIZE_MAX} starts per period of up to 30 days,"
        ' such as "10/s", "100/m", "1000/h" or "5/10s"'
    )


COST_EXAMPLE = 'Rate("90000/m", cost="{tokens}", burst=20_000)'


def cost_permille(cost: object) -> int:
    """Convert a rate's cost to thousandths. Only 0 is free. Raises BadRequest."""
    is_number = isinstance(cost, (int, float, Real)) and not isinstance(cost, bool)
    if not (is_number and 0 <= cost <= COST_MAX):  # type: ignore[operator]
        raise BadRequest(
            f"cost is {cost!r:.80}; it must be a number from 0 to {COST_MAX:,}, as in {COST_EXAMPLE}"
        )
    number = float(cost)  # type: ignore[arg-type]
    return round(number * UNIT_COST) or math.ceil(number)


def format_rate(count: int, period_ms: int) -> str:
    """The inverse of `parse_rate`."""
    unit = next(unit for unit in ("d", "h", "m", "s", "ms") if period_ms % _UNIT_MS[unit] == 0)
    units = period_ms // _UNIT_MS[unit]
    return f"{count}/{'' if units == 1 else units}{unit}"


def parse_queue_weights(items: Sequence[str], name: str = "queue_weights") -> tuple[tuple[str, int], ...]:
    """Parse items such as "high=5" to (queue, weight)."""
    weights: dict[str, int] = {}
    for item in items:
        queue, _, weight = (part.strip() for part in item.rpartition("="))
        is_valid = re.fullmatch("[0-9]{1,9}", weight) and 1 <= int(weight) <= LIMIT_SIZE_MAX
        if not queue or queue in weights or not is_valid:
            raise BadRequest(
                f"{name} has {item!r:.80}; give each queue once with a weight from 1 to {LIMIT_SIZE_MAX},"
                " such as high=5,default=1"
            )
        weights[queue] = int(weight)
    return tuple(weights.items())


def parse_priority(value: int | str, name: str = "priority") -> int:
    """Accept 0-255, as a number or in digits, or high, normal or low."""
    number: object = value
    if isinstance(value, str):
        text = value.strip().upper()
        number = int(text) if re.fullmatch("[0-9]{1,9}", text) else Priority.__members__.get(text)
    if hasattr(number, "__index__") and not isinstance(number, bool) and 0 <= int(number) <= PRIORITY_MAX:
        return int(number)
    raise BadRequest(
        f'{name} is {value!r:.80}; it must be a number from 0 to {PRIORITY_MAX}, "high", "normal" or "low"'
    )


_STATES = {status.replace("_", ""): state for status, state in STATE_OF_STATUS.items()} | {
    "running": IN_PROGRESS,
    "canceled": CANCELLED,
    "dead": DEAD_LETTER,
    "deadlettered": DEAD_LETTER,
    "dlq": DEAD_LETTER,
    "succeeded": COMPLETED,
    "queued": PENDING,
}


def parse_status(value: str | State, name: str = "status") -> int:
    """Return the state number for a State or a status, such as `in_progress`, `InProgress` or `running`."""
    state = value if isinstance(value, State) else _STATES.get(re.sub(r"[\s_-]", "", str(value).lower()))
    if state is None:
        raise BadRequest(f"{name} is {value!r:.80}; it must be one of {', '.join(sorted(STATE_OF_STATUS))}")
    return int(state)


TRUE_WORDS = frozenset({"1", "true", "yes", "on"})
FALSE_WORDS = frozenset({"0", "false", "no", "off"})


def parse_bool(value: bool | int | str, name: str) -> bool:
    """Accept true/false, yes/no, on/off and 1/0."""
    text = str(value).strip().lower()
    if text not in TRUE_WORDS and text not in FALSE_WORDS:
        raise BadRequest(f"{name} is {value!r:.80}; it must be true or false")
    return text in TRUE_WORDS


DEFAULT_PORT = 6379
ADDRESSES_MAX = 64
"""The most addresses in a list, which is more than any cluster has."""
SCHEME = "tq://"
TRAILING_SLASH = (
    "ends with a slash but names no namespace; is a variable empty? Add the name or remove the slash"
)


class Address(NamedTuple):
    """The address of one broker. Write an IPv6 `host` without brackets."""

    host: str
    port: int = DEFAULT_PORT

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


class Location(NamedTuple):
    """The brokers of one cluster, and a namespace there. If that is empty, the API key selects it."""

    addresses: tuple[Address, ...]
    namespace: str = ""

    @property
    def urls(self) -> tuple[str, ...]:
        """One text per broker, from which `parse_location` gives this location again."""
        path = f"/{self.namespace}" if self.namespace else ""
        return tuple(f"{address}{path}" for address in self.addresses)


def parse_location(addresses: str | Sequence[str]) -> Location:
    """Like `parse_addresses`, but a path names a namespace for them all: `tq://a:6379,b:6379/shop`."""
    hosts = [split_namespace(part)[0] for part in _address_parts(addresses)]
    return Location(parse_addresses(hosts), namespace_in(addresses))


def namespace_in(addresses: str | Sequence[str]) -> str:
    """Return the namespace that the addresses name, or an empty string. Raises BadRequest."""
    names = sorted({split_namespace(part)[1] for part in _address_parts(addresses)} - {""})
    if len(names) > 1:
        raise BadRequest(f"the broker addresses name both {names[0]!r} and {names[1]!r}; use one namespace")
    return names[0] if names else ""


def split_namespace(part: str) -> tuple[str, str]:
    """Split one address from the namespace in its path, which may be empty. Raises BadRequest."""
    start = len(SCHEME) if part.lower().startswith(SCHEME) else 0
    address, _, path = part[start:].partition("/")
    if not address or not path or "://" in part[start:] or "@" in part:
        return part, ""  # `parse_address` explains what is wrong with it, if anything
    name = path.removesuffix("/")
    if error := name_error(name):
        raise BadRequest(f"the path of a broker address is a namespace, and {error.text}")
    return address, name


def _address_parts(addresses: str | Sequence[str]) -> list[str]:
    """Split a list of addresses.

    Credentials are never valid here. They are masked first, so that no error can quote them.
    """
    texts = [addresses] if isinstance(addresses, str) else addresses
    return [part.strip() for text in texts for part in mask_address(text).split(",")]


def parse_addresses(addresses: str | Sequence[str]) -> tuple[Address, ...]:
    """Parse `a:6379,b`, `tq://a,[::1]:6380` or a list of these, dropping duplicates. Raises BadRequest."""
    parts = _address_parts(addresses)
    if not any(parts):
        raise BadRequest("no broker address given; write host:port, several separated by commas")
    if len(parts) > ADDRESSES_MAX:
        raise BadRequest(f"{len(parts)} broker addresses given, at most {ADDRESSES_MAX} are allowed")
    return tuple(dict.fromkeys(parse_address(part) for part in parts))


def parse_address(part: str) -> Address:
    """One `host`, `host:port`, `[ipv6]` or `[ipv6]:port`, with or without `tq://` before it."""
    part = mask_address(part)
    text = part.strip()
    if text.lower().startswith(SCHEME):
        text = text[len(SCHEME) :].removesuffix("/")
    if not text:
        raise BadRequest("a broker address is empty; check for an extra comma")
    if text.endswith("/") and text.count("/") == 1 and "@" not in text:
        raise BadRequest(f"broker address {part!r} {TRAILING_SLASH}")
    if "@" in text or "?" in text:
        raise BadRequest(
            f"broker address {part!r} is not host:port; it takes no credentials or options, so give an API"
            " key as api_key, --api-key or TQ_API_KEY"
        )
    if "/" in text or any(letter.isspace() for letter in text):
        raise BadRequest(f"broker address {part!r} is not host:port; the only allowed prefix is {SCHEME}")
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or (rest and not rest.startswith(":")):
            raise BadRequest(f"broker address {part!r}: an IPv6 address is written [address]:port")
        port = rest[1:] if rest else str(DEFAULT_PORT)
    elif text.count(":") > 1:
        raise BadRequest(f"broker address {part!r}: an IPv6 address needs brackets, [{text}]")
    else:
        host, colon, port = text.partition(":")
        port = port if colon else str(DEFAULT_PORT)
    if not host:
        raise BadRequest(f"broker address {part!r} names no host")
    return Address(host, _port(port, part))


def _port(text: str, part: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 1 <= int(text) <= 65535):
        raise BadRequest(f"broker address {part!r}: port {text!r} is not a number from 1 to 65535")
    return int(text)


def fit_key(key: str) -> str:
    """Return the key or, if it is too long or not printable, its beginning and a hash."""
    if len(key) <= NAME_CHARS_MAX and key.isprintable():
        return key
    digest = blake2b(key.encode(errors="surrogatepass"), digest_size=16).hexdigest()
    return f"{''.join(filter(str.isprintable, key[:_KEY_CHARS_KEPT]))}#{digest}"
