"""Names the kinds of stored rows: those that the imported `tq` declares, and those that a store holds."""

import ast
import inspect
from collections.abc import Iterator
from pathlib import Path

from tq.broker.storage.keys import NAMESPACE_BYTES
from tq.broker.storage.rocks import RocksStore
from tq.broker.tables import SharedTable, Table


def declared_kinds() -> set[str]:
    """Read them from the state machine's source, so that a new kind needs no entry here."""
    from tq.broker.machine import records, state
    from tq.broker.machine.workflows import rows as workflow_rows

    kinds = {table.value for table in (*Table, *SharedTable)}
    kinds |= {f"index/{chr(each)}" for each in (*state.INDEX_CLASS.values(), records.EXPIRY_CLASS)}
    kinds |= {
        f"extra/w{each.decode()}" for each in _bytes_in(inspect.getsource(workflow_rows)) if len(each) == 1
    }
    for path in Path(state.__file__).parent.rglob("*.py"):
        source = path.read_text()
        kinds |= {f"extra/{chr(each[1])}" for each in _bytes_in(source) if len(each) == 2 and each[0] == 0xFF}
        # A prefix with a space is that of a reason, such as "fatal: ", and not of a key.
        kinds |= {f"meta/{name.rstrip('/')}" for name in _meta_names_in(source) if " " not in name}
    return kinds


def stored_kinds(data_dir: Path) -> set[str]:
    store = RocksStore.open(str(data_dir / "store"), create=False)
    try:
        return {
            kind
            for table in (*Table, *SharedTable)
            for key, _ in store.scan(table)
            for kind in (table.value, *_kinds_of(table, key))
        }
    finally:
        store.close()


def _kinds_of(table: Table | SharedTable, key: bytes) -> Iterator[str]:
    if isinstance(table, SharedTable):
        table, key = Table[table.name], key[NAMESPACE_BYTES:]
    if table is Table.META:
        yield f"meta/{key.decode().partition('/')[0]}"
    elif table is Table.INDEX:
        yield f"index/{chr(key[0])}"
    elif table is Table.EXTRA and key[0] == 0xFF:
        yield f"extra/{chr(key[1])}"
        if key[1:2] == b"w":
            yield f"extra/w{chr(key[10])}"  # after the owner's seq


def _bytes_in(source: str) -> list[bytes]:
    constants = (node.value for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Constant))
    return [each for each in constants if isinstance(each, bytes)]


def _meta_names_in(source: str) -> Iterator[str]:
    """The texts of the module's constants that are named `*_PREFIX` or `*_KEY`."""
    for node in ast.parse(source).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]).rstrip(")").endswith(
            ("_PREFIX", "_KEY")
        ):
            values = getattr(node.value, "elts", [node.value])
            yield from (each.value for each in values if isinstance(getattr(each, "value", None), str))
