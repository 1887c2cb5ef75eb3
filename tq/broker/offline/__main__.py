"""Operate on a stopped broker's data: `python -m tq.broker.offline COMMAND ...`.

    verify DIR                 check a data directory, backup or checkpoint
    digest DIR                 hash each table of the store, to compare nodes
    begin-behind DIR INDEX [cluster]
                               create a data directory whose log continues after a restored store's INDEX;
                               `cluster` if every node of a cluster starts from that store
    raise-format DIR VERSION   record the format of a restored store
    export DIR NAMESPACE QUEUE list what one namespace of a backup holds; an empty QUEUE means all
    times URL                  list the periods that a continuous backup can restore
    rebuild SOURCE STORE UNTIL [GENERATION]
                               create a store from a continuous backup's URL, as of UNTIL in Unix milliseconds
                               or else last, or from a data directory
    restore SOURCE STORE UNTIL [GENERATION]
                               the same, and end the leases if SOURCE is a continuous backup
    end-leases STORE           end the leases in a copy of a backup's store

`tq-admin` runs this instead of importing the broker. The output is JSON lines; the last `event` is verified,
digested, begun, raised, exported, listed, rebuilt, ended or refused. Exits 0, 1 if refused, or 2 on a usage
error.
"""

import json
import sys
from base64 import b64encode
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import msgpack

from tq.broker.gc_freeze import run_tool
from tq.broker.storage.data_dir import DataDir
from tq.clock import SystemClock
from tq.errors import StoreDamaged, TqError
from tq.object_stores.access import is_url

# Each command imports only what it needs, because a restore starts this program several times.


def verify(path: str) -> None:
    from tq.broker.offline.verify import verify_directory

    report = verify_directory(path, lambda place, rows: _emit("progress", place=place, rows=rows))
    _emit("verified", rows=report.rows, damages=report.damage)


def digest(path: str) -> None:
    from tq.broker.offline.digests import digest_directory

    found = digest_directory(path)
    _emit("digested", index=found.index, tables=found.tables)


def export(path: str, namespace: str, queue: str) -> None:
    from tq.broker.offline.export import export_namespace

    for item in export_namespace(Path(path), namespace, queue, SystemClock().now_ms()):
        _emit("item", row=b64encode(msgpack.packb(item)).decode())
    _emit("exported")


def times(url: str) -> None:
    from tq.broker.backup.archive import Archive

    generations = Archive(url).generations()
    _emit("listed", spans=[(each.number, *span) for each in generations for span in each.listing().spans()])


def rebuild(source: str, store: Path, until: str = "", generation: str = "", *, ends_leases: bool) -> None:
    from tq.broker.offline.rebuild import from_archive, from_directory

    if is_url(source):
        rebuilt = from_archive(
            source,
            store,
            int(until) if until else None,
            lambda size: _emit("progress", bytes=size),
            on_total=lambda size: _emit("progress", total=size),
            number=int(generation) if generation else None,
            ends_leases=ends_leases,
        )
    else:  # a stopped broker has lost nothing, so its workers may go on
        rebuilt = from_directory(Path(source), store)
    _emit("rebuilt", **rebuilt._asdict())


def end_leases(store: Path) -> None:
    from tq.broker.offline.replay import replaying

    with replaying(store) as replay:
        index = replay.end_leases()
    _emit("ended", store_index=index)


def begin_behind(path: str, index: int, *, is_node: bool) -> None:
    from tq.broker.replication.journal.records import EntryId
    from tq.broker.replication.journal.rocks import Journal
    from tq.broker.replication.local import TERM

    directory = DataDir.open(path, SystemClock())
    try:
        journal = Journal.open(directory.journal_path, create=True)
        journal.reset(EntryId(index, TERM, 0))
        if is_node:
            # A stored term marks the journal as a cluster node's (see `raft.replica`).
            journal.set_term(TERM, "")
        journal.close()
    finally:
        directory.close()
    _emit("begun", index=index)


def main(arguments: Sequence[str]) -> int:
    try:
        match list(arguments):
            case ["verify", path]:
                verify(path)
            case ["digest", path]:
                digest(path)
            case ["export", path, namespace, queue]:
                export(path, namespace, queue)
            case ["times", url]:
                times(url)
            case ["rebuild" | "restore" as command, source, store, *numbers] if _are_numbers(numbers):
                rebuild(source, Path(store), *numbers, ends_leases=command == "restore")
            case ["end-leases", store]:
                end_leases(Path(store))
            case ["begin-behind", path, index, *kind] if index.isdecimal() and kind in ([], ["cluster"]):
                begin_behind(path, int(index), is_node=bool(kind))
            case ["raise-format", path, version] if version.isdecimal():
                with closing(DataDir.open(path, SystemClock())) as directory:
                    directory.raise_format(int(version))
                _emit("raised", version=int(version))
            case _:
                sys.stderr.write(__doc__ or "")
                return 2
    except (TqError, OSError) as error:
        _emit("refused", text=str(error), is_corrupt=isinstance(error, StoreDamaged))
        return 1
    return 0


def _are_numbers(arguments: Sequence[str]) -> bool:
    """Whether the arguments are a valid UNTIL and optional GENERATION: numbers, or empty."""
    return len(arguments) in (1, 2) and all(each.isdecimal() for each in arguments if each)


def _emit(event: str, **fields: object) -> None:
    sys.stdout.write(json.dumps({"event": event, **fields}) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(run_tool(lambda: main(sys.argv[1:])))
