"""Masks the secrets that URLs hold, in the errors and log lines that are stored with a task.

A password may have any character unescaped, so a URL can have several readings. The one that hides more wins,
unless the other has a usual host and path. `masked-urls.ts` in the TypeScript SDK has the same rules.
"""

import re
from itertools import pairwise

from tq.model.credentials import MASK

_WORD = re.compile(r'[^\s"]*')
_AUTHORITY = re.compile(r"[^/?#]*")
_WEB_PORT = re.compile(r"[^:]*:\d{1,5}(?:/|\?[^@]*=)")
"""Matches a web URL's port, since `host:8080/users/@me` is no user with a password."""
_OTHER_PORT = re.compile(r"[^:]*:\d{1,5}[/?;][^@]*=")
_HOST_AND_PROPERTY = re.compile(r"[\w.-]+(?::\d{1,5})?;\w+=", re.ASCII)
_HOST_AND_PATH = re.compile(
    r"[\w.:\[\]-]+(?:/.*/$|/$|[/?;].*=)|(?:localhost|[\w-]+[.:][\w.:-]+|\[[\w:.]+\][:\d]*)/", re.ASCII
)
"""Matches the host and path after an `@`, to tell them from the rest of a password with an `@`."""
_WITH_SPACES = re.compile(
    r'(?:[^\s"/?#:@\[]+:(?!\d*(?:[\s/?]|[^\w\s]+\s))[^\s"@]+(?: [^\s"@]+){0,3} [^\s"@]*'
    r'|[^\s"/?#:@]+ [^\s"/?#:@]+:[^\s"@]+)(?=@)'
)
"""Matches a password or a user's name that has spaces."""
_QUERY_VALUE = re.compile(r"""([?&#][^\s"<>?&#=]*=)[^\s"<>&#]*[^\s"<>&#)\]}',.:;]""")
"""Matches a query's value. The punctuation at its end belongs to the sentence around the URL."""
_PROPERTY = re.compile(
    r"(; ?(?:\w{0,30}(?:password|passwd|pwd|secret|token|key|signature|sessionid)|user(?: ?id|name)?|uid)=)"
    r"""(?:\{[^{}\n]*\}|[^\s";]*[^\s";)\]',.])""",
    re.IGNORECASE | re.ASCII,
)
"""Matches a property, as in the connection strings of JDBC and ODBC."""


def mask_urls(text: str) -> str:
    """Mask the user's name, the password and the query's values of each URL or path, in linear time."""
    if "@" in text and "://" in text:
        parts = text.split("://")
        text = "://".join([parts[0], *(_without_user(before, rest) for before, rest in pairwise(parts))])
    if "=" not in text:
        return text
    return _PROPERTY.sub(rf"\1{MASK}", "\n".join(map(_without_values, text.split("\n"))))


def _without_user(before: str, rest: str) -> str:
    """Return the text after `://` with its user and password masked. `before` ends with the scheme."""
    word = _start(_WORD, rest)
    if "@" not in word:
        found = _WITH_SPACES.match(rest)
        return rest if found is None else MASK + rest[found.end() :]
    if _HOST_AND_PROPERTY.match(word):
        return rest
    authority = _start(_AUTHORITY, word)
    if "@" not in authority:
        is_web = before[-5:].lower().endswith(("http", "https", "ws", "wss"))
        if ":" not in authority or word[0] == "[" or (_WEB_PORT if is_web else _OTHER_PORT).match(word):
            return rest
    user, *others, _ = word.split("@")
    end = len(user)
    for other in others:
        if _HOST_AND_PATH.match(other):
            break
        end += 1 + len(other)
    return MASK + rest[end:]


def _start(pattern: re.Pattern[str], text: str) -> str:
    found = pattern.match(text)
    return found[0] if found else ""


def _without_values(line: str) -> str:
    """Mask the values in a line's URLs.

    A path or a query may have spaces, so all the line after a slash may belong to a URL.
    """
    before, slash, rest = line.partition("/")
    return before + slash + _QUERY_VALUE.sub(rf"\1{MASK}", rest)
