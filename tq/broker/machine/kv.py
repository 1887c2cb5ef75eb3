"""The commands of the key-value store.

Each does a fixed number of point look-ups per field that it names, and no scan. The leader finds what is due
(`engine.kv.collector`) and names it in a command, so every replica removes the same fields in the same entry.
"""

from tq.broker.machine import kv_rows
from tq.broker.machine.commands import DeleteField, ExpireFields, PutField, ReclaimFields
from tq.broker.machine.kv_rows import FieldRecord, KeyRecord, KvRows, Totals
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.tables import KV_TABLE
from tq.messages import Done, KvChange, KvWritten


class KeyValueStore:
    """Applies the commands of the key-value store.

    It keeps in memory only the totals and the last entry's output.

    rows: the rows that the entry wrote, None for a removal. They serve reads until they reach the store.
    changes: the entry's changes, in order, for watchers.
    """

    def __init__(self, stored: KvRows) -> None:
        self._stored = stored
        self._totals: Totals | None = None
        self.rows: dict[bytes, bytes | None] = {}
        self.changes: list[KvChange] = []

    def handlers(self) -> CommandHandlers:
        return {
            PutField: self._put,
            DeleteField: self._delete,
            ExpireFields: self._expire,
            ReclaimFields: self._reclaim,
        }

    @property
    def totals(self) -> Totals:
        if self._totals is None:
            self._totals = Totals.unpack(self._stored.kv_row(kv_rows.TOTALS_ROW))
        return self._totals

    def begin_entry(self) -> None:
        if self.rows:
            self.rows, self.changes = {}, []

    def emit(self, state: MachineState) -> None:
        """Write the final state of each row that the entry changed."""
        if self.rows:
            self.rows[kv_rows.TOTALS_ROW] = self.totals.pack()
            state.writes += [(KV_TABLE, row_key, row) for row_key, row in self.rows.items()]

    # ------------------------------------------------------------ commands

    def _put(self, state: MachineState, command: PutField) -> KvWritten:
        key, field, value, ttl_ms, seal, put_id = command
        owner = self._find_key(key)
        old = None if owner is None else self._find_field(owner.generation, field)
        if owner is not None and old is not None:
            is_resend = put_id != 0 and put_id == old.put_id
            if (is_resend or old.is_sealed) and not old.is_due(state.clock_ms):
                return KvWritten(is_resend, owner.fields)
            self._erase(owner.generation, field, old)
        revision = state.next_sequence()
        owner = owner or KeyRecord(revision)
        generation, expires_at_ms = owner.generation, state.clock_ms + ttl_ms if ttl_ms else 0
        record = FieldRecord(revision, expires_at_ms, put_id, len(value), seal)
        self.rows[kv_rows.field_row(generation, field)] = record.pack()
        self.rows[kv_rows.value_row(generation, field)] = value
        if expires_at_ms:
            self._add_due(kv_rows.expiry_row(expires_at_ms, generation, field), key)
        added, freed_bytes = (1, 0) if old is None else (0, old.value_bytes)
        self._resize(key, owner, added, len(value) - freed_bytes)
        self.changes.append(KvChange(key, field, value, revision))
        return KvWritten(True, owner.fields + added)

    def _delete(self, state: MachineState, command: DeleteField) -> Done:
        key, field = command
        owner = self._find_key(key)
        if owner is None:
            return Done()
        if field is None:
            self._resize(key, owner, -owner.fields, -owner.value_bytes)
            self._add_due(kv_rows.deletion_row(state.clock_ms, owner.generation), "")
            self.changes.append(KvChange(key, None))
        elif (record := self._find_field(owner.generation, field)) is not None:
            self._remove(key, owner, field, record)
        return Done()

    def _expire(self, state: MachineState, command: ExpireFields) -> Done:
        for key, generation, field in command.fields:
            record = self._find_field(generation, field)
            if record is None or not record.is_due(state.clock_ms):
                continue  # deleted or written again since the leader found it
            owner = self._find_key(key)
            if owner is not None and owner.generation == generation:
                self._remove(key, owner, field, record)
            else:
                self._erase(generation, field, record)
        return Done()

    def _reclaim(self, state: MachineState, command: ReclaimFields) -> Done:
        deleted_ms, generation, fields, next_field = command
        marker = kv_rows.deletion_row(deleted_ms, generation)
        if self._read(marker) is None:
            return Done()  # an earlier leader finished it
        for field in fields:
            if (record := self._find_field(generation, field)) is not None:
                self._erase(generation, field, record)
        if next_field is None:
            self._remove_due(marker)
        else:
            self.rows[marker] = next_field.encode()
        return Done()

    # ------------------------------------------------------------ rows

    def _read(self, row_key: bytes) -> bytes | None:
        return self.rows[row_key] if row_key in self.rows else self._stored.kv_row(row_key)

    def _find_key(self, key: str) -> KeyRecord | None:
        row = self._read(kv_rows.key_row(key))
        return None if row is None else KeyRecord.unpack(row)

    def _find_field(self, generation: int, field: str) -> FieldRecord | None:
        row = self._read(kv_rows.field_row(generation, field))
        return None if row is None else FieldRecord.unpack(row)

    def _remove(self, key: str, owner: KeyRecord, field: str, record: FieldRecord) -> None:
        """Remove a field of a key that exists."""
        self._erase(owner.generation, field, record)
        self._resize(key, owner, -1, -record.value_bytes)
        self.changes.append(KvChange(key, field))

    def _erase(self, generation: int, field: str, record: FieldRecord) -> None:
        """Remove a field's rows, leaving its key's counts as they are."""
        self.rows[kv_rows.field_row(generation, field)] = None
        self.rows[kv_rows.value_row(generation, field)] = None
        if record.expires_at_ms:
            self._remove_due(kv_rows.expiry_row(record.expires_at_ms, generation, field))

    def _resize(self, key: str, owner: KeyRecord, added_fields: int, added_bytes: int) -> None:
        """Update a key's counts and the totals. A key exists while it has a field."""
        resized = KeyRecord(owner.generation, owner.fields + added_fields, owner.value_bytes + added_bytes)
        self.rows[kv_rows.key_row(key)] = resized.pack() if resized.fields else None
        keys, fields, value_bytes, due_rows = self.totals
        keys += bool(resized.fields) - bool(owner.fields)
        self._totals = Totals(keys, fields + added_fields, value_bytes + added_bytes, due_rows)

    def _add_due(self, row_key: bytes, text: str) -> None:
        self.rows[row_key] = text.encode()
        self._totals = self.totals._replace(due_rows=self.totals.due_rows + 1)

    def _remove_due(self, row_key: bytes) -> None:
        self.rows[row_key] = None
        self._totals = self.totals._replace(due_rows=self.totals.due_rows - 1)
