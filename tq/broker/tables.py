"""The tables that the state machine writes and the store persists."""

from __future__ import annotations

from enum import Enum


class Table(Enum):
    """Each table's keys and values. `storage.keys` defines the key encoding."""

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
    """(index class, kind number, seq) -> task id; used to list tasks and to expire results"""
    KIND = "kind"
    """kind number -> (queue, task type)"""
    SESSION = "session"
    """session id -> worker registration"""
    UNIQUE = "unique"
    """unique key -> owning task id, end of the TTL"""
    QUEUE = "queue"
    """queue name -> pause"""
    METER = "meter"
    """minute -> completions, dead letters and run time"""
    COUNT = "count"
    """kind number -> finished tasks per state"""


KV_TABLE = Table.EXTRA
"""Holds the rows of `machine.kv_rows`, whose keys are bytes that sort after every seq."""
