"""Reads the setting TQ_DATABASE."""

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS


def database_alias() -> str:
    """Return the database whose transactions tasks follow. It also holds the outbox."""
    return str(getattr(settings, "TQ_DATABASE", DEFAULT_DB_ALIAS))
