"""Progress of the systems that use Redis streams. Needs Redis 7, which reports a group's lag."""

from typing import Any

from redis import Redis


def count_unacknowledged(redis: Redis, stream: str) -> int:
    """Entries that the stream's only consumer group has not read, or has read and not acknowledged."""
    groups: Any = redis.xinfo_groups(stream)
    return int(groups[0]["lag"] + groups[0]["pending"] if groups else redis.xlen(stream))
