"""Normalises JSON as StackDuck does, by a round trip through serde_json's rules.

Keys are sorted, whitespace is removed, and the last duplicate key wins. Integers that fit 64 bits are kept.
Other numbers become doubles, written in their shortest round-trip form.
"""

import json
import math
from typing import Any

DEPTH_MAX = 127
"""serde_json's nesting limit."""
_INTEGER_MIN, _INTEGER_MAX = -(2**63), 2**64 - 1
_encode = json.JSONEncoder(ensure_ascii=False, sort_keys=True, separators=(",", ":")).encode
"""The shared JSON encoder. Creating one costs more than using it."""
_DIGITS_MAX = 20
"""The most digits that are converted. Longer integers cannot fit 64 bits."""
_PLAIN_DIGITS_MAX = 18
"""Integers up to this length always fit 64 bits."""
_PLAIN_MIN, _PLAIN_MAX = 1e-4, 1e16
"""Python and Rust format doubles identically in this range."""


class InvalidJson(ValueError):
    """The error for a text that serde_json would reject."""


class NormalisedJson(bytes):
    """Marks a payload as already normalised."""


def normalise(text: str) -> str:
    """Return the text as StackDuck would serialize it. Raises InvalidJson."""
    reader = _Reader()
    try:
        value = reader.read(text)
        # Counting brackets avoids the depth check for most payloads.
        if text.count("[") + text.count("{") > DEPTH_MAX and _depth(value) > DEPTH_MAX:
            raise InvalidJson("recursion limit exceeded")
        written = _write(value) if reader.has_floats else _encode(value)
        written.encode()
    except InvalidJson:
        raise
    except UnicodeEncodeError as error:
        raise InvalidJson("unpaired surrogate") from error
    except RecursionError as error:
        raise InvalidJson("recursion limit exceeded") from error
    except ValueError as error:
        raise InvalidJson(str(error)) from error
    return written


def read_value(text: str) -> tuple[Any, bool]:
    """Parse JSON. Returns the value and the `has_floats` flag for `write_value`. Raises InvalidJson."""
    reader = _Reader()
    try:
        value = reader.read(text)
        if "\\u" in text:  # Only an escape can produce an unpaired surrogate.
            _encode(value).encode()
        return value, reader.has_floats
    except InvalidJson:
        raise
    except UnicodeEncodeError as error:
        raise InvalidJson("unpaired surrogate") from error
    except RecursionError as error:
        raise InvalidJson("recursion limit exceeded") from error
    except ValueError as error:
        raise InvalidJson(str(error)) from error


def write_value(value: object, has_floats: bool) -> str:
    """Serialize a value in normalised form."""
    return _write(value) if has_floats else _encode(value)


class _Reader:
    """A JSON parser that sets `has_floats` on a double that Python and Rust format differently."""

    def __init__(self) -> None:
        self.has_floats = False

    def read(self, text: str) -> Any:
        try:
            return _plain_decode(text)
        except _SpecialNumber:
            pass
        decoder = json.JSONDecoder(parse_float=self._float, parse_int=self._integer, parse_constant=_refuse)
        return decoder.decode(text)

    def _float(self, text: str) -> float:
        number = float(text)
        if number and not _PLAIN_MIN <= abs(number) < _PLAIN_MAX:
            self.has_floats = True
            if math.isinf(number):
                raise InvalidJson("number out of range")
        return number

    def _integer(self, text: str) -> int | float:
        if len(text) <= _DIGITS_MAX and text != "-0":
            number = int(text)
            if _INTEGER_MIN <= number <= _INTEGER_MAX:
                return number
        return self._float(text)


def _refuse(text: str) -> Any:
    raise InvalidJson(f"{text} is not JSON")


class _SpecialNumber(Exception):
    """A number needs the slow path: a float, negative zero or an integer near the 64-bit limit."""


def _stop(text: str) -> Any:
    raise _SpecialNumber


def _plain_integer(text: str) -> int:
    if len(text) > _PLAIN_DIGITS_MAX or text == "-0":
        raise _SpecialNumber
    return int(text)


_plain_decode = json.JSONDecoder(parse_float=_stop, parse_int=_plain_integer, parse_constant=_refuse).decode
"""The fast JSON decoder, which is shared because creating one costs more than using it."""


def _write(value: object) -> str:
    if isinstance(value, float):
        return write_double(value)
    if isinstance(value, dict):
        return "{" + ",".join(f"{_encode(key)}:{_write(value[key])}" for key in sorted(value)) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(_write, value)) + "]"
    return _encode(value)


def write_double(number: float) -> str:
    """Format like Rust's ryu: decimal from 1e-5 up to 1e16, otherwise as `1.5e-7` or `1e16`."""
    if not number:
        return "-0.0" if math.copysign(1, number) < 0 else "0.0"
    sign = "-" if number < 0 else ""
    # Python produces the same digits; only the position of the point differs.
    mantissa, _, exponent = f"{abs(number)!r}".partition("e")
    whole, _, fraction = mantissa.partition(".")
    digits = (whole + fraction).lstrip("0")
    point = len(whole) + int(exponent or 0) - (len(whole + fraction) - len(digits))
    digits = digits.rstrip("0")
    return sign + _lay_out(digits, point)


def _lay_out(digits: str, point: int) -> str:
    """Format a number's digits.

    `point` is the number of digits before the decimal point or, if negative, of zeros after it.
    """
    if len(digits) <= point <= 16:
        return digits.ljust(point, "0") + ".0"
    if 0 < point <= 16:
        return f"{digits[:point]}.{digits[point:]}"
    if -5 < point <= 0:
        return "0." + "0" * -point + digits
    mantissa = digits if len(digits) == 1 else f"{digits[0]}.{digits[1:]}"
    return f"{mantissa}e{point - 1}"


def _depth(value: object) -> int:
    """The maximum nesting depth of arrays and objects."""
    depth, level = 0, [value] if isinstance(value, (dict, list)) else []
    while level:
        depth += 1
        level = [
            each
            for outer in level
            for each in (outer.values() if type(outer) is dict else outer)
            if type(each) is dict or type(each) is list
        ]
    return depth
