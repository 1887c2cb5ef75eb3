"""Keyset pagination over (created_at, id).

A cursor has 18 digits, too few for a timestamp and an id, and many rows can share a timestamp. It therefore
encodes a 10 ms tick and the number of that tick's rows still ahead, in any state. Updating rows or deleting
visited ones is safe. Deleting an unvisited row of the same tick can repeat a row, but never skips one.
"""

from tq.broker.stackduck.stores.postgres import PostgresRows
from tq.broker.stackduck.stores.postgres_connection import FIRST_US

TICK_US = 10_000
TICK_ROWS_MAX = 10**6
TICK_MAX = 10**12 - 1
"""The latest creation time that a cursor can hold, in the year 2286.

Later times map to this tick, and times before 1970 to the first.
"""
_LAST_US = FIRST_US + 2**64 - 1
"""PostgreSQL's 'infinity'."""
_IN_TICK = "FROM jobs WHERE created_at BETWEEN $1 AND $2"
_UP, _DOWN = "ORDER BY created_at, id", "ORDER BY created_at DESC, id DESC"


class RowCursor:
    """Pages through jobs by their creation time and id.

    `order` is the ORDER BY clause to use. Async methods raise StoreUnavailable.
    """

    def __init__(self, rows: PostgresRows, *, oldest_first: bool = False) -> None:
        self._rows = rows
        self._oldest_first = oldest_first
        self.order, self._backwards, self._beyond = (_UP, _DOWN, ">") if oldest_first else (_DOWN, _UP, "<")

    async def cursor_after(self, created_us: int, job_id: bytes) -> int:
        """Return the non-zero cursor that continues after this row."""
        tick = min(max(created_us // TICK_US, 1), TICK_MAX)
        statement = f"SELECT count(*) AS n {_IN_TICK} AND (created_at, id) {self._beyond} ($3, $4)"
        [ahead] = await self._rows.fetch(statement, *_span_us(tick), created_us, job_id)
        return tick * TICK_ROWS_MAX + min(int(ahead["n"]), TICK_ROWS_MAX - 1)

    async def ahead_of(self, cursor: int, values: list[object]) -> str:
        """Return the SQL condition for the remaining rows, appending its parameters to `values`."""
        if not cursor:
            return "TRUE"
        tick, ahead = divmod(cursor, TICK_ROWS_MAX)
        first_us, last_us = _span_us(tick)
        statement = f"SELECT created_at, id {_IN_TICK} {self._backwards} OFFSET $3 LIMIT 1"
        if behind := await self._rows.fetch(statement, first_us, last_us, ahead):
            values.extend(behind[0].values())
            return f"(created_at, id) {self._beyond} (${len(values) - 1}, ${len(values)})"
        values.append(first_us if self._oldest_first else last_us)
        return f"created_at {self._beyond}= ${len(values)}"


def _span_us(tick: int) -> tuple[int, int]:
    """Return the tick's first and last microsecond."""
    first_us = tick * TICK_US if tick > 1 else FIRST_US
    return first_us, (tick + 1) * TICK_US - 1 if tick < TICK_MAX else _LAST_US
