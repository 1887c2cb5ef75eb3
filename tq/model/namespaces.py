"""The names of namespaces. A namespace is an independent set of tasks, workers and other state."""

import re

from tq.errors import BadRequest
from tq.model.limits import NAMESPACE_CHARS_MAX

DEFAULT_NAMESPACE = "default"
"""The namespace of everything that names none. It always exists."""
ANY_NAMESPACE = "*"
"""The `namespace` of an API key that reaches every namespace."""
NAME_PATTERN = rf"[a-z0-9-]{{1,{NAMESPACE_CHARS_MAX}}}"
NAME_RULE = f"1 to {NAMESPACE_CHARS_MAX} of a-z, 0-9 and -"


def name_error(name: str) -> BadRequest | None:
    """Return an error unless `name` could be the name of a namespace."""
    if re.fullmatch(NAME_PATTERN, name):
        return None
    shown = repr(name) if len(name) <= NAMESPACE_CHARS_MAX else f"a text of {len(name)} characters"
    return BadRequest(f"{shown} is not a valid namespace name; use {NAME_RULE}, as in 'shop-staging'")
