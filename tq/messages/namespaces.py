"""Messages that manage namespaces. A connection selects its own in HELLO."""

from typing import Annotated, NamedTuple, TypeAlias

from tq.model import limits
from tq.model.bounds import Bounds

BROKER_RETENTION = -1
"""The value of a retention period that means: use the broker's configuration."""

_Name: TypeAlias = Annotated[str, Bounds(1, limits.NAMESPACE_CHARS_MAX)]
_Quota: TypeAlias = Annotated[int, Bounds(0, limits.NAMESPACE_QUOTA_MAX)]
_Period: TypeAlias = Annotated[int, Bounds(1, limits.NAMESPACE_RATE_PERIOD_MS_MAX)]
_Retention: TypeAlias = Annotated[int, Bounds(BROKER_RETENTION, limits.TIME_MS_MAX)]


class NamespaceSettings(NamedTuple):
    """Quotas, where 0 is no limit, and retention periods, where 0 is for ever.

    submit_limit, submit_period_ms: the tasks that callers may submit in each period.
    max_connections: on each node.
    retention_ms: of completed, cancelled and expired tasks.
    """

    max_waiting: _Quota = limits.NAMESPACE_WAITING_DEFAULT
    submit_limit: _Quota = 0
    submit_period_ms: _Period = 1_000
    max_connections: _Quota = 0
    retention_ms: _Retention = BROKER_RETENTION
    dead_letter_retention_ms: _Retention = BROKER_RETENTION


class CreateNamespace(NamedTuple):
    """Create an empty namespace. If it exists with these settings, nothing changes."""

    name: _Name
    settings: NamespaceSettings = NamespaceSettings()


class UpdateNamespace(NamedTuple):
    """Change the settings that are not None; see `NamespaceSettings`."""

    name: _Name
    max_waiting: _Quota | None = None
    submit_limit: _Quota | None = None
    submit_period_ms: _Period | None = None
    max_connections: _Quota | None = None
    retention_ms: _Retention | None = None
    dead_letter_retention_ms: _Retention | None = None


class DeleteNamespace(NamedTuple):
    """Delete a namespace with everything in it, and disconnect its callers."""

    name: _Name


class ListNamespaces(NamedTuple):
    """List the namespaces that the caller's key reaches."""


class NamespaceView(NamedTuple):
    """A namespace and its usage. `created_ms` is 0 for `default`."""

    name: str
    settings: NamespaceSettings
    created_ms: int
    waiting: int
    running: int
    dead_letters: int
    workers: int


class Namespaces(NamedTuple):
    """The namespaces, in order of name."""

    namespaces: tuple[NamespaceView, ...]
