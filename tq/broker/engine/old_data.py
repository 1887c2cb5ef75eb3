"""Reads what the workers of earlier releases have stored."""

import re

_DIGEST = r"[0-9a-f]{12}\+[0-9a-f]{12}"
"""Matches the `Register.code` of a worker without a release: digests of its source and its libraries."""


def is_same_code(one: str, other: str) -> bool:
    """Whether a replay must take two values of `Register.code` for the same code.

    The digest of 0.10.0 is the part before the plus sign, and says nothing about libraries. The replay of a
    task that it began is therefore checked as before. `Durable.spans_deploy` still parks that task's failure.
    """
    shorter, longer = sorted((one, other), key=len)
    return one == other or (re.fullmatch(_DIGEST, longer) is not None and longer.startswith(f"{shorter}+"))
