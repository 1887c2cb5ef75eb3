"""Views of namespaces."""

from tq.json_views.values import INTEGER, SECONDS, TEXT, TIME
from tq.json_views.view import Field, JsonType, View, array, nullable, or_null
from tq.messages.namespaces import BROKER_RETENTION, Namespaces, NamespaceSettings, NamespaceView
from tq.model.parsing import format_rate


def submit_rate(settings: NamespaceSettings) -> str | None:
    return format_rate(settings.submit_limit, settings.submit_period_ms) if settings.submit_limit else None


_RETENTION = nullable(JsonType(SECONDS.schema, lambda ms: None if ms == BROKER_RETENTION else ms / 1000))
"""The JSON type of a retention period. Null follows the broker's configuration, and 0 is for ever."""


SETTINGS = View[NamespaceSettings](
    "NamespaceSettingsShown",
    Field("max_waiting", or_null(INTEGER)),
    Field("submit_rate", nullable(TEXT), submit_rate),
    Field("max_connections", or_null(INTEGER)),
    Field("retention_seconds", _RETENTION, "retention_ms"),
    Field("dead_letter_retention_seconds", _RETENTION, "dead_letter_retention_ms"),
)
NAMESPACE = View[NamespaceView](
    "NamespaceShown",
    Field("name", TEXT),
    Field("settings", SETTINGS),
    Field("created_at", or_null(TIME), "created_ms"),
    Field("waiting", INTEGER),
    Field("running", INTEGER),
    Field("dead_letters", INTEGER),
    Field("workers", INTEGER),
)
NAMESPACES = View[Namespaces]("NamespaceList", Field("namespaces", array(NAMESPACE)))
