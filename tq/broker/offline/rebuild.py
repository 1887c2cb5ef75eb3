"""Builds a store from a continuous backup or a stopped broker's directory, by replaying the log on a copy."""

import shutil
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from rocksdict import Cache

from tq.broker.backup.archive import Generation, Manifest, ObjectDamaged, open_for_restore
from tq.broker.backup.layout import Base, Listing, Segment, unpack_records
from tq.broker.engine.commit.codec import entry_time_ms
from tq.broker.offline.generations import choose_generation
from tq.broker.offline.read_ahead import read_ahead
from tq.broker.offline.replay import Replay, replaying
from tq.broker.offline.verify import CACHE_BYTES, verify_directory
from tq.broker.replication.journal import records
from tq.broker.replication.journal import rocks as journal
from tq.broker.rocksdb import rows
from tq.broker.rocksdb.integrity import open_verified
from tq.broker.storage import data_dir
from tq.errors import StoreDamaged, Unsupported
from tq.telemetry.logs import iso_time
from tq.version import CLUSTER_VERSION


class Rebuilt(NamedTuple):
    """The state after the entry `last_index`, which was current at `time_ms`.

    store_index: the entry after which a new log must go on. It is higher if the leases were ended.
    skipped: why newer base backups could not be used. The state is complete without them.
    """

    last_index: int
    version: int
    time_ms: int
    store_index: int
    skipped: tuple[str, ...] = ()


def _result_of(replay: Replay) -> Rebuilt:
    return Rebuilt(replay.state.index, replay.state.version, replay.state.clock_ms, replay.state.index)


def from_directory(source: Path, target: Path) -> Rebuilt:
    """Create the store `target` with every entry of a stopped broker. Raises TqError or OSError."""
    if damage := verify_directory(source, lambda place, rows_read: None).damage:
        raise StoreDamaged(damage[0])
    with data_dir.locked(source):
        shutil.copytree(source / data_dir.STORE_NAME, target)
        path = str(source / data_dir.JOURNAL_NAME)
        with (
            replaying(target) as replay,
            open_verified(path, journal.FAMILIES, Cache(CACHE_BYTES)) as rdict,
            closing(rdict.get_column_family(journal.ENTRIES)) as entries,
        ):
            for _, record in rows.ascending(entries, records.entry_key(replay.last_index + 1)):
                replay.apply(records.unpack_entry(record, None, replay.last_index + 1)[1])
            return _result_of(replay)


def from_archive(
    url: str,
    target: Path,
    until_ms: int | None,
    on_bytes: Callable[[int], None],
    *,
    on_total: Callable[[int], None] = lambda size: None,
    number: int | None = None,
    ends_leases: bool = False,
) -> Rebuilt:
    """Create the store `target` as it was at a time, or last. Raises TqError or OSError.

    on_bytes: receives the size of each download. on_total: receives their sum beforehand, and again if the
    restore starts over with an older base backup. number: that of the generation, if the operator chose one.
    """
    generation, listing, earlier = choose_generation(open_for_restore(url), until_ms, number)
    skipped = []
    for base in reversed(listing.bases):
        if until_ms is not None and base.time_ms > until_ms:
            continue
        try:
            manifest = generation.manifest(base)
            on_total(_bytes_to_read(manifest, listing, base, until_ms))
            _download(generation, manifest, target, on_bytes)
        except ObjectDamaged as error:
            skipped.append(error.text)
            shutil.rmtree(target, ignore_errors=True)
            continue
        with replaying(target) as replay:
            with closing(_entries(generation, listing, replay.last_index, on_bytes)) as entries:
                time_ms = _replay_until(replay, entries, base.time_ms, until_ms)
            rebuilt = _result_of(replay)._replace(time_ms=time_ms, skipped=tuple(skipped))
            return rebuilt._replace(store_index=replay.end_leases()) if ends_leases else rebuilt
    cause = skipped[0] if skipped else f"the objects under {generation.path('bases/')} are missing"
    spans = [span for each in earlier for span in each.listing().spans()]
    raise ObjectDamaged(
        f"{cause}; {_last_time(spans[-1].last_ms) if spans else 'no time up to then can be restored'}"
    )


def _bytes_to_read(manifest: Manifest, listing: Listing, base: Base, until_ms: int | None) -> int:
    total: int = sum(file["bytes"] for file in manifest["files"])
    for segment in listing.segments_after(base.last_index):
        total += listing.sizes[segment.name]
        if until_ms is not None and segment.time_ms > until_ms:
            break
    return total


def _download(
    generation: Generation, manifest: Manifest, target: Path, on_bytes: Callable[[int], None]
) -> None:
    if manifest["format"] > CLUSTER_VERSION:
        raise Unsupported("the backup was written by a newer tq; use the tq-admin of that version")
    target.mkdir(parents=True)
    for file in manifest["files"]:
        digest = sha256()
        with (target / Path(file["name"]).name).open("xb") as copy:
            for chunk in generation.chunks(file["object"]):
                digest.update(chunk)
                copy.write(chunk)
                on_bytes(len(chunk))
        if digest.hexdigest() != file["sha256"]:
            raise ObjectDamaged(
                f"the object {generation.path(file['object'])} is corrupt: its SHA-256 differs"
            )


def _entries(
    generation: Generation, listing: Listing, after: int, on_bytes: Callable[[int], None]
) -> Generator[records.Entry]:
    """Yield the verified entries after an index. Raises ObjectDamaged at the first that cannot be had."""
    segments, previous = listing.segments_after(after), None
    objects = ((each.name, listing.sizes[each.name]) for each in segments)
    with closing(read_ahead(generation.read, objects)) as contents:
        for segment in segments:
            if segment.first_index > after + 1:
                raise _missing(generation, after + 1, segment.first_index - 1)
            data = next(contents)
            on_bytes(len(data))
            found = unpack_records(data)
            for index in range(segment.first_index, segment.last_index + 1):
                record = next(found, b"")
                if index > after:
                    try:
                        previous, entry = records.unpack_entry(record, previous, index)
                    except StoreDamaged as error:
                        raise _corrupt(generation, segment, error) from None
                    yield entry
            after = segment.last_index
    # Read last. If the cluster is still uploading, the head may name a segment that came after the listing.
    newest = max(generation.head().last_index, *(base.last_index for base in listing.bases))
    if newest > after and not any(
        each.first_index <= after + 1 <= each.last_index for each in generation.listing().segments
    ):
        raise _missing(generation, after + 1, newest)


def _corrupt(generation: Generation, segment: Segment, error: StoreDamaged) -> ObjectDamaged:
    return ObjectDamaged(f"the object {generation.path(segment.name)} is corrupt: {error.text}")


def _missing(generation: Generation, first: int, last: int) -> ObjectDamaged:
    return ObjectDamaged(f"no object under {generation.path('log/')} has the entries {first} to {last}")


def _replay_until(
    replay: Replay, entries: Iterator[records.Entry], time_ms: int, until_ms: int | None
) -> int:
    """Return the time of the state. time_ms: that of the base backup."""
    try:
        for entry in entries:
            if records.is_command_entry(entry.data):
                if until_ms is not None and entry_time_ms(entry.data) > until_ms:
                    return until_ms
                time_ms = max(time_ms, entry_time_ms(entry.data))
            replay.apply(entry)
    except ObjectDamaged as error:
        if until_ms is None or time_ms < until_ms:
            raise ObjectDamaged(f"{error.text}; {_last_time(time_ms)}") from None
    return time_ms


def _last_time(time_ms: int) -> str:
    return f"the last time before that which can be restored is {iso_time(time_ms)}, with --until"
