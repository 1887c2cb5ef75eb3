"""Quarantines a corrupt data directory so that the node can resync from its peers."""

from __future__ import annotations

import shutil
from pathlib import Path

from tq.broker.rocksdb.files import sync_directory, write_durably
from tq.broker.storage import ballast
from tq.broker.storage.data_dir import (
    INITIAL_FORMAT,
    LOCK_NAME,
    MARKER_NAME,
    Marker,
    pack_marker,
    read_marker,
)
from tq.clock import Clock
from tq.errors import StoreDamaged
from tq.ids import new_id, to_text

QUARANTINE_PREFIX = "damaged-"
QUARANTINES_MAX = 2
"""Older quarantines are deleted, so that repeated failures cannot fill the disk."""


def quarantine(directory: Path, clock: Clock) -> Path | None:
    """Move the data into a subdirectory, which is returned, and start a new disk generation.

    Does nothing and returns None if the directory was never used. Call it with the directory locked. It can
    be repeated after a crash. Raises OSError or Unsupported.
    """
    try:
        marker = read_marker(directory)
    except StoreDamaged:
        marker = None
    if marker is not None and marker.is_new:
        return None
    # If the marker is unreadable, infer the generation from earlier quarantines.
    generation = 2 + _newest_generation(directory) if marker is None else marker.disk_generation + 1
    uuid = to_text(new_id()) if marker is None else marker.node_uuid
    target = directory / f"{QUARANTINE_PREFIX}{generation - 1}"
    target.mkdir(exist_ok=True)
    # Keep the peers' disk identities: without them, the node could not detect a replaced disk.
    kept = {LOCK_NAME, MARKER_NAME, "peers.json", *ballast.NAMES}
    for path in sorted(directory.iterdir()):
        if path.name not in kept and not path.name.startswith(QUARANTINE_PREFIX):
            path.rename(target / path.name)
    sync_directory(target)
    new_marker = Marker(INITIAL_FORMAT, uuid, generation, clock.now_ms(), is_new=True)
    write_durably(directory / MARKER_NAME, pack_marker(new_marker))
    _delete_older(directory)
    return target


def _delete_older(directory: Path) -> None:
    for path in _quarantines(directory)[:-QUARANTINES_MAX]:
        shutil.rmtree(path)


def _newest_generation(directory: Path) -> int:
    return _generation(found[-1]) if (found := _quarantines(directory)) else 0


def _quarantines(directory: Path) -> list[Path]:
    return sorted(
        (path for path in directory.iterdir() if path.name.startswith(QUARANTINE_PREFIX)), key=_generation
    )


def _generation(target: Path) -> int:
    return int(target.name.removeprefix(QUARANTINE_PREFIX))
