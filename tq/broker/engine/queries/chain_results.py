"""Tells whether a chain's result is msgpack. A chain has no payload that says so; its last task has."""

from tq.broker.engine.commit.codec import unpack_ended, unpack_metadata
from tq.broker.engine.queries.runs import workflow_rows
from tq.broker.machine.records import EndedRecord
from tq.broker.storage import keys
from tq.broker.storage.store import Store
from tq.broker.tables import Table
from tq.messages.workflows import CHAIN
from tq.model.metadata import is_call
from tq.model.payloads import is_ambiguous, readable_payload

AMBIGUOUS_BYTES_MAX = 32
"""The longest chain result that is checked for being msgpack. A longer one would cost two decodings."""


def is_packed_chain_result(store: Store, record: EndedRecord, result: bytes) -> bool:
    """Whether a chain's result is packed; see `TaskView.is_result_packed`. Runs on the disk thread."""
    if not _is_chain(record) or len(result) > AMBIGUOUS_BYTES_MAX or not is_ambiguous(result):
        return False
    rows = workflow_rows(store)
    while _is_chain(record):
        if not (members := rows.composite(record.seq).members):  # it has copied another task's result
            return False
        last = rows.child(record.seq, members - 1)
        row = store.get(Table.ENDED, last.task_id)
        if last.is_raw or row is None or (record := unpack_ended(row)).seq != last.seq:
            return False
    key = keys.seq_key(record.seq)
    payload = readable_payload(store.get(Table.PAYLOAD, key) or b"")
    return is_call(payload, unpack_metadata(store.get(Table.EXTRA, key)))


def _is_chain(record: EndedRecord) -> bool:
    return record.member is not None and record.member.role == CHAIN
