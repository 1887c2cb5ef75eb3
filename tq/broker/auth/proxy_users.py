"""Single sign-on: a proxy signs a person in, and sends its own API key with the person's name and groups.

The key's principal can send nothing. Each REST request gets the principal of the first rule that matches its
user, and that principal is revoked with the key.
"""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple

from tq.broker.auth.permissions import AuthCallback, Principal, UserRule
from tq.errors import AuthenticationFailed, PermissionDenied, TqError

USER_HEADER, GROUPS_HEADER = "X-Tq-User", "X-Tq-Groups"
USER_CHARS_MAX = 255

_USER, _GROUPS = USER_HEADER.lower().encode(), GROUPS_HEADER.lower().encode()
_SPACE = " \t"


class User(NamedTuple):
    """A person, as the proxy describes them."""

    name: str
    groups: frozenset[str]


def user_of(key: Principal, headers: Iterable[tuple[bytes, bytes]]) -> User:
    """Read the user from ASGI headers, whose names are in lower case. Raises AuthenticationFailed."""
    names: list[str] = []
    groups: list[str] = []
    for header, value in headers:
        if header in (_USER, _GROUPS):
            # Invalid UTF-8 becomes surrogates, which are not printable and are in no rule.
            (names if header == _USER else groups).append(value.decode(errors="surrogateescape"))
    name = names[0].strip(_SPACE) if len(names) == 1 else ""
    if not 0 < len(name) <= USER_CHARS_MAX or not name.isprintable():
        raise AuthenticationFailed(
            f"API key {key.name!r} has `users`, so its proxy must send exactly one {USER_HEADER} header, of 1"
            f" to {USER_CHARS_MAX} printable characters in UTF-8"
        )
    return User(name, frozenset(group.strip(_SPACE) for line in groups for group in line.split(",")))


def user_without_rules() -> PermissionDenied:
    """The error for a proxy's user who would otherwise get every permission of the proxy."""
    return PermissionDenied(
        f"the request has {USER_HEADER}, but no API key with `users`, so everyone who signs in would have the"
        " same access; set auth.enabled, and add rules to the proxy's key, such as"
        " `users: [{group: ops, permissions: [admin]}]`"
    )


def principal_of(key: Principal, user: User) -> Principal | PermissionDenied:
    """Return what the first matching rule of the key grants."""
    for rule in key.user_rules:
        if _matches(rule, user):
            return rule.grant._replace(user=user.name, proxy=key)
    return PermissionDenied(
        f"user {user.name!r} matches no rule of API key {key.name!r}; an administrator can add the user or"
        " one of their groups to the key's `users`"
    )


def _matches(rule: UserRule, user: User) -> bool:
    if rule.group:
        return rule.group in user.groups
    # Brackets make fnmatch's other wildcards literal.
    return fnmatchcase(user.name, re.sub(r"[\[?]", r"[\g<0>]", rule.user))


def refuse_proxy_key(verdict: AuthCallback, found: Principal | TqError) -> None:
    """Pass on the result of a key check on a port that carries no user."""
    if isinstance(found, Principal) and found.user_rules:
        found = AuthenticationFailed(
            f"API key {found.name!r} has `users`, so it works only on the REST port; use another key here"
        )
    verdict(found)
