"""The table `tq_queue_kinds`, in which each living broker says whether it queues jobs in Redis.

A broker with Redis and one without do not see each other's leases, so they would run every job twice. Of two
such brokers, the one that joined later stops.
"""

from contextlib import suppress

from tq.broker.lifecycle import EXIT_CONFIGURATION, CannotStart
from tq.broker.stackduck.stores.availability import StoreStatus, StoreUnavailable
from tq.broker.stackduck.stores.optional_tables import OptionalTable, OptionalTables
from tq.broker.stackduck.stores.postgres_connection import PostgresConnection
from tq.clock import Clock

QUEUE_KINDS = OptionalTable(
    "tq_queue_kinds",
    "broker TEXT PRIMARY KEY, uses_redis BOOLEAN NOT NULL, joined_at TIMESTAMPTZ NOT NULL,"
    " alive_until TIMESTAMPTZ NOT NULL",
    "a broker that lacks the others' Redis URL is not refused, and runs jobs twice",
)
_RIVALS = """
SELECT broker FROM tq_queue_kinds WHERE uses_redis <> $2 AND alive_until > now()
  AND joined_at <= COALESCE((SELECT joined_at FROM tq_queue_kinds WHERE broker = $1), 'infinity')
"""
_HEARTBEAT = f"""
WITH rivals AS ({_RIVALS}),
expired AS (DELETE FROM tq_queue_kinds WHERE alive_until < now() - INTERVAL '1 day' AND broker <> $1),
renewed AS (
  INSERT INTO tq_queue_kinds SELECT $1, $2, now(), now() + $3::int * INTERVAL '1 millisecond'
  WHERE NOT EXISTS (SELECT FROM rivals)
  ON CONFLICT (broker) DO UPDATE SET alive_until = excluded.alive_until
)
SELECT broker FROM rivals
"""
_IS_READABLE = "SELECT WHERE has_table_privilege(to_regclass('tq_queue_kinds'), 'SELECT')"
_LEAVE = "DELETE FROM tq_queue_kinds WHERE broker = $1"


class QueueKind:
    """This broker's row, which says whether it queues in Redis or in PostgreSQL."""

    def __init__(self, tables: OptionalTables, broker: str, *, uses_redis: bool, alive_ms: int) -> None:
        self._tables = tables
        self._broker = broker
        self._uses_redis = uses_redis
        self._alive_ms = alive_ms

    async def heartbeat(self) -> None:
        """Renew this broker's row.

        Raises CannotStart if an earlier broker of the other kind is alive, or StoreUnavailable.
        """
        if await self._tables.fetch(QUEUE_KINDS, _HEARTBEAT, self._broker, self._uses_redis, self._alive_ms):
            raise _refusal(self._uses_redis)

    async def leave(self) -> None:
        with suppress(StoreUnavailable):  # the row then expires
            await self._tables.fetch(QUEUE_KINDS, _LEAVE, self._broker)


async def check_queue_kind(url: str, clock: Clock, *, uses_redis: bool) -> None:
    """Raise CannotStart if a new broker would be refused. It writes nothing, and accepts an outage."""
    store = StoreStatus("PostgreSQL", clock)
    store.is_up = True  # otherwise nothing is tried
    connection = PostgresConnection(url, store)
    try:
        with suppress(StoreUnavailable):
            if await connection.fetch(_IS_READABLE) and await connection.fetch(_RIVALS, "", uses_redis):
                raise _refusal(uses_redis)
    finally:
        await connection.close()


def _refusal(uses_redis: bool) -> CannotStart:
    own, others = ("has", "none") if uses_redis else ("lacks", "one")
    return CannotStart(
        f"this broker {own} a Redis URL, but a running broker on the same database has {others}, so jobs"
        " would run twice; give all brokers the same REDIS_URL. To add or remove Redis, first stop them all;"
        " one that was killed counts for another 15 s",
        EXIT_CONFIGURATION,
    )
