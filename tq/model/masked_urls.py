"""Masks the secrets that URLs hold, in the errors and log lines that are stored with a task."""

import re

from tq.model.credentials import MASK

_PASSWORD = re.compile(
    r'(?:([^\s/:@?#\["]{0,19}:)|[^\s/:@?#\["]{20,}:)(?:[^\s/?#"]+(?=@)|(?!\d*[/?#])[^\s@"]+(?=@))'
    r'|[^\s/?#"]+(?=@)'
)
"""What follows `://`. Unless it begins like a port, a password may have an unescaped `/`, `?` or `#`.

A token can stand in the place of the user's name, so a name without a password is masked, and so is one of 20
characters or more, as in `TOKEN:x`.
"""
_WITH_QUERY = re.compile(r'(?<![^\s"<>])([^\s"<>?]*+)(\?[^\s"<>]*)')
"""A whole word that has a question mark. It is tried only at the start of a word, which takes linear time."""
_VALUE = re.compile(r"=[^&#]*[^&#)\]}',.:;]")
"""The punctuation at its end belongs to the sentence around the URL."""


def mask_urls(text: str) -> str:
    """Mask the password or token and the query's values of each URL or path in a text, in linear time."""
    if "@" in text and "://" in text:
        first, *others = text.split("://")
        text = "://".join([first, *map(_without_password, others)])
    return _WITH_QUERY.sub(_without_values, text) if "?" in text and "=" in text else text


def _without_password(rest: str) -> str:
    found = _PASSWORD.match(rest)
    return rest if found is None else (found[1] or "") + MASK + rest[found.end() :]


def _without_values(word: re.Match[str]) -> str:
    return word[1] + _VALUE.sub(f"={MASK}", word[2]) if "/" in word[1] else word[0]
