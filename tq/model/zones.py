"""Finds the IANA name of a time zone, whichever library it is from."""

from datetime import tzinfo
from functools import lru_cache
from os.path import realpath
from zoneinfo import ZoneInfo

ZONES_REMEMBERED_MAX = 1_024


def zone_name(zone: tzinfo | None) -> str:
    """Return the name of a zone of zoneinfo, dateutil or pytz. It is empty for any other."""
    if key := getattr(zone, "key", None):
        return str(key)
    source = getattr(zone, "_filename", None) or getattr(zone, "zone", None)
    return _known_name(source) if isinstance(source, str) else ""


@lru_cache(ZONES_REMEMBERED_MAX)
def _known_name(source: str) -> str:
    """Return the name of a time zone. dateutil keeps only the path of a zone's file, which may be a link such
    as /etc/localtime.
    """
    is_link = source.startswith("/") and "zoneinfo/" not in source
    name = (realpath(source) if is_link else source).rpartition("zoneinfo/")[2]
    try:
        return ZoneInfo(name).key
    except LookupError, ValueError, OSError:
        return ""
