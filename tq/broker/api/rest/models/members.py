"""Finds the members of a batch or workflow in JSON text, so that they can be counted before they are built.

Parsed JSON takes up to thirty times its size. This scan keeps only the open brackets. It misses keys that
contain escapes, so it does not replace the checks after parsing.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

DEPTH_MAX = 1_000
"""The deepest nesting that is scanned. The JSON parser rejects far shallower input."""
_NEXT_BRACKET = re.compile(rb'(?:[^"\[\]{}]++|"(?:[^"\\]++|\\.)*+")*+[\[\]{}]', re.DOTALL)
_KEY_BYTES_MAX = 256
"""How far before a bracket its key is looked for."""


class Member(NamedTuple):
    """The place of one member of a batch or workflow in a JSON text.

    key: that of its list. position: in that list. depth: 1 for the members of the root.
    """

    key: bytes
    position: int
    depth: int


def scan_members(body: bytes, *keys: bytes) -> Iterator[Member]:
    """Yield each object or array that the root lists under one of `keys`, and likewise their members.

    It stops silently at a syntax error.
    """
    list_key = re.compile(rb'"(%b)"\s*:\s*\[\Z' % b"|".join(keys))
    lists: list[Member] = []  # the next member of each open list
    depth = end = 0
    while depth < DEPTH_MAX and (found := _NEXT_BRACKET.match(body, end)):
        start, end = found.span()
        if body[end - 1] in b"]}":
            if lists and depth == 2 * len(lists):
                lists.pop()
            depth -= 1
            continue
        depth += 1
        if lists and depth == 2 * len(lists) + 1:
            yield (member := lists[-1])
            lists[-1] = Member(member.key, member.position + 1, member.depth)
        elif depth == 2 * len(lists) + 2 and (
            key := list_key.search(body, max(start, end - _KEY_BYTES_MAX), end)
        ):
            lists.append(Member(key[1], 0, len(lists) + 1))
