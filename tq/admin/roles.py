"""Roles: the permissions that each kind of program needs, and the configuration entries of their keys."""

import json
import secrets
from typing import NamedTuple

from tq.json_views import Document
from tq.protocol.operations import Permission

SECRET_BYTES = 24
RANDOM_KEY_HASH_COST = 6
"""bcrypt's cost for a random key, to which a slow hash would add nothing but a delay at its first use."""


class Role(NamedTuple):
    """The permissions that one kind of program needs. `job` describes that program in the manual."""

    job: str
    permissions: tuple[Permission, ...]


_VIEWER = (Permission.READ_TASKS, Permission.READ_KV)
_PRODUCER = (
    Permission.SUBMIT_TASKS,
    Permission.READ_TASKS,
    Permission.CANCEL_TASKS,
    Permission.READ_KV,
    Permission.WRITE_KV,
    Permission.PUBLISH_TOPICS,
    Permission.SUBSCRIBE_TOPICS,
)
_WORKER = (Permission.WORK_TASKS, *_PRODUCER)

ROLES = {
    "producer": Role(
        "Send, await, signal and cancel tasks; manage schedules; use the key-value store and topics",
        _PRODUCER,
    ),
    "worker": Role("Run tasks and declare schedules. Its tasks can do all that a producer can.", _WORKER),
    "celery": Role(
        "Every process of a Celery application: results, chords, `revoke`, `beat`, events and remote control",
        _WORKER,
    ),
    "viewer": Role("Read with the dashboard, `tq-admin` and Prometheus", _VIEWER),
    "operator": Role("Use every `tq-admin` command and dashboard action", (Permission.ADMIN,)),
}


def new_secret() -> str:
    return secrets.token_hex(SECRET_BYTES)


def key_entry(name: str, role: str, key_hash: str, namespace: str | None = None) -> Document:
    """Return an item of `auth.api_keys`. It has no rate limit: a namespace's quotas do that job."""
    return {
        "name": name,
        "key_hash": key_hash,
        "permissions": [str(each) for each in ROLES[role].permissions],
        "rate_limit_per_second": None,
        **({} if namespace is None else {"namespace": namespace}),
    }


def entry_text(entry: Document) -> str:
    """Return the entry as YAML, indented to go under `auth.api_keys`. Quotes keep a name like `no` text."""
    lines: list[str] = []
    for field, value in entry.items():
        if isinstance(value, list):  # one item per line, which no terminal wraps
            lines += [f"{field}:", *(f"  - {item}" for item in value)]
        else:
            lines.append(f"{field}: {json.dumps(value)}")
    return "    - " + "\n      ".join(lines)
