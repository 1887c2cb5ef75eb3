"""tq-broker with fsync disabled, to show that the sync checker detects it."""

import sys

from tq.broker.main import main
from tq.broker.rocksdb.database import Database


def _skip_sync(self: Database, note: bytes | None = None) -> None:
    """The writes stay in the page cache."""


if __name__ == "__main__":
    Database.sync = _skip_sync  # type: ignore[method-assign]
    sys.exit(main())
