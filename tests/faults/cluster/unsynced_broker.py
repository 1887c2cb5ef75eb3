"""tq-broker with fsync disabled, to show that the sync checker detects it."""

from __future__ import annotations

import sys

from rocksdict import WriteBatch

from tq.broker.main import main
from tq.broker.rocksdb.database import Database


def _write_without_sync(self: Database, batch: WriteBatch, note: bytes) -> None:
    del note
    self.write(batch)


if __name__ == "__main__":
    Database.write_synced = _write_without_sync  # type: ignore[method-assign]
    sys.exit(main())
