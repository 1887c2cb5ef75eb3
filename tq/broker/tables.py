"""The tables that the state machine writes and the store persists."""

from enum import Enum


class Table(Enum):
    """The tables of the store, each with its keys and values. `storage.keys` defines the key encoding."""

    # Members are hashed for every row written, and Enum's own hash is a slow Python call.
    __hash__ = object.__hash__

    META = "meta"
    """name -> `MachineState.record` or, from version 2, a schedule or a set of deferred dependents"""
    LIVE = "live"
    """seq -> unfinished task"""
    ENDED = "ended"
    """task id -> finished task"""
    PAYLOAD = "payload"
    """seq -> payload bytes"""
    EXTRA = "extra"
    """seq -> task metadata; from version 2, also the key-value store"""
    RESULT = "result"
    """seq -> result bytes"""
    ATTEMPT = "attempt"
    """(seq, attempt number) -> finished attempt"""
    INDEX = "index"
    """(index class, queue type number, seq) -> task id; used to list tasks and to expire results"""
    KIND = "kind"
    """queue type number -> (queue, task type)"""
    SESSION = "session"
    """session id -> worker registration"""
    UNIQUE = "unique"
    """unique key -> owning task id, end of the TTL"""
    QUEUE = "queue"
    """queue name -> pause"""
    METER = "meter"
    """minute -> completions, dead letters and run time"""
    COUNT = "count"
    """queue type number -> finished tasks per state"""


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
