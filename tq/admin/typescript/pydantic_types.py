"""The values behind pydantic's own classes. They are matched by name, because pydantic is optional."""

from collections.abc import Iterable
from datetime import date, datetime
from typing import Any, get_args, get_origin


class AwareDatetime:
    """Stands for a datetime that has an offset, which TypeScript always receives as a Date."""


_VALUES: dict[str, Any] = {
    "AwareDatetime": AwareDatetime,
    "NaiveDatetime": str,
    "PastDatetime": datetime,
    "FutureDatetime": datetime,
    "PastDate": date,
    "FutureDate": date,
    "EmailStr": str,
    "NameEmail": str,
    "IPvAnyAddress": str,
    "IPvAnyInterface": str,
    "IPvAnyNetwork": str,
    "SecretStr": str,
    "SecretBytes": bytes,
}
_PARSED_FROM_TEXT = {"Json", "ImportString"}


def value_hint(hint: Any, metadata: Iterable[object], *, is_input: bool) -> Any:
    """Return the annotation of the value that travels. `metadata` is what `Annotated` added to the hint."""
    cls = get_origin(hint) or hint
    classes = [each if isinstance(each, type) else type(each) for each in (cls, *metadata)]
    names = [base.__name__ for each in classes for base in each.__mro__ if _is_pydantics(base)]
    if is_input and _PARSED_FROM_TEXT.intersection(names):
        return str
    if "Secret" in names:
        declared = (hint, *getattr(cls, "__orig_bases__", ()))
        return next((get_args(each)[0] for each in declared if get_args(each)), Any)
    if names and hasattr(cls, "unicode_string"):  # a URL
        return str
    return next((value for name, value in _VALUES.items() if name in names), hint)


def _is_pydantics(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in ("pydantic", "pydantic_core")
