"""The tables that the state machine writes and the store persists."""

from enum import Enum


class Table(Enum):
    """The tables of the store, each with its keys and values. `storage.keys` defines the key encoding."""

    # Members are hashed for every row written, and Enum's own hash is a slow Python call.
    __hash__ = object.__hash__

    META = "meta"
    """The table of named rows: `MachineState.record`, and from version 2 schedules and other small state."""
    LIVE = "live"
    """The table of unfinished tasks, by sequence number."""
    ENDED = "ended"
    """The table of finished tasks, by task id."""
    PAYLOAD = "payload"
    """The table of payloads, by the task's sequence number."""
    EXTRA = "extra"
    """The table of task metadata, by sequence number. From version 2, it also holds the key-value store."""
    RESULT = "result"
    """The table of results, by the task's sequence number."""
    ATTEMPT = "attempt"
    """The table of finished attempts, by the task's sequence number and the attempt's number."""
    INDEX = "index"
    """The index for listing tasks and expiring results: (class of states, queue type number, seq) -> task
    id.
    """
    KIND = "kind"
    """The table that maps a queue type's number to its pair of queue and task type."""
    SESSION = "session"
    """The table of worker registrations, by session id."""
    UNIQUE = "unique"
    """The table that maps a unique key to the id of the task that holds it, and the end of its TTL."""
    QUEUE = "queue"
    """The table of paused queues, by name."""
    METER = "meter"
    """The table of completions, dead letters and run time, by minute."""
    COUNT = "count"
    """The table of finished tasks' counts per state, by the number of their queue and task type."""


KV_TABLE = Table.EXTRA
"""Holds the rows of `machine.kv_rows`, whose keys are bytes that sort after every seq."""


class SharedTable(Enum):
    """A second set of tables, for the rows of every namespace but `default`; see `storage.namespace`."""

    __hash__ = object.__hash__

    META = "ns_meta"
    LIVE = "ns_live"
    ENDED = "ns_ended"
    PAYLOAD = "ns_payload"
    EXTRA = "ns_extra"
    RESULT = "ns_result"
    ATTEMPT = "ns_attempt"
    INDEX = "ns_index"
    KIND = "ns_kind"
    SESSION = "ns_session"
    UNIQUE = "ns_unique"
    QUEUE = "ns_queue"
    METER = "ns_meter"
    COUNT = "ns_count"


SHARED_TABLE_OF = {table: SharedTable[table.name] for table in Table}
type AnyTable = Table | SharedTable
