"""Records in the broker a namespace's object stores, to tell a wrong store from a lost object.

A reference does not name its store, and released workers reject one that has more fields. So the rules are:

1. A process that writes to a store records the store's id, once.
2. An object is lost only if it is missing from every store on record.
3. A directory without objects or an id is not written to if it may be a volume that is not mounted.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from tq.app.hints import warn_once
from tq.app.values.object_store import (
    MARKER,
    ObjectLost,
    ObjectStore,
    OffloadFailed,
    new_store_id,
    store_fault,
)
from tq.app.values.transfer_time import TransferTime
from tq.errors import Outcome, TqError

if TYPE_CHECKING:
    from tq.client.sync.client import Client

KEY = "tq.offload.stores"
"""The key under which the broker records the object stores.

Each field is a store's id, and its value is the store's name.
"""
CALL_SECONDS = 2.0
RECORD_AGAIN_SECONDS = 60.0
"""How soon a store is recorded again after a failure.

A write does not depend on the record, since an outbox must work without the broker.
"""
_FORGET = f"`tq-admin kv delete {KEY}`"


class StoreRegistry:
    """Records at the broker which object stores an App's namespace has used. Its methods block."""

    def __init__(self, client: Callable[[], Client]) -> None:
        self._client = client
        self._recorded: tuple[Client, set[str]] | None = None
        self._record_at_s = 0.0

    def prepare(self, store: ObjectStore, earlier: Sequence[ObjectStore], limit: TransferTime) -> set[str]:
        """Return the ids of a store that may be written to. Raises OffloadFailed."""
        what, is_worker = "cannot write the object", limit.attempt is not None
        if ids := store.ids(what, limit):
            return ids
        try:
            others = self._others(self._read(), earlier, limit)
        except TqError as error:
            if is_worker and error.outcome != Outcome.REJECTED:
                raise store_fault(
                    what, f"the object store {store.name} cannot be checked", error.text
                ) from None
            others = {}
        replaced = [store_id for store_id, name in others.items() if name == store.name]
        # A sender may start a second store. A worker's empty directory is more likely a fault.
        if ids := store.mark(what, limit, may_be_new=not (others if is_worker else replaced)):
            return ids
        reason = _not_mounted(store) if replaced else _differs(store, others)
        remedy = f"{store.directory}/{MARKER}/{replaced[0] if replaced else new_store_id()}"
        raise store_fault(
            what, reason, f"if it is meant to be new, create the directory {remedy}", is_refusal=True
        )

    def record(self, store: ObjectStore, ids: set[str], earlier: Sequence[ObjectStore]) -> None:
        """Record a store at the broker, after a write and before the request that refers to the object."""
        if time.monotonic() < self._record_at_s:
            return
        try:
            if self._recorded == (client := self._client(), ids):
                return
            for store_id in ids:
                is_new, count = client.kv.put(
                    KEY, store.name.encode(), field=store_id, seal=True, call_timeout=CALL_SECONDS
                )
                if is_new and count > len(ids) + len(earlier):
                    warn_once(
                        f"this App offloads to {store.name}, but its namespace has used another store; Apps"
                        " that share tasks need the same one, and one that has moved needs read_from="
                    )
            self._recorded = client, ids
        except TqError:
            self._record_at_s = time.monotonic() + RECORD_AGAIN_SECONDS

    def judge(self, lost: ObjectLost, stores: Sequence[ObjectStore], limit: TransferTime) -> OffloadFailed:
        """Return the error for a missing offloaded object, which may be lost or in another store."""
        unknown = f"the object store {stores[0].name} lacks an object, and may be the wrong one"
        try:
            others = self._others(recorded := self._read(), stores, limit)
        except TqError as error:
            return store_fault(lost.text, unknown, error.text)
        if not recorded:
            return store_fault(lost.text, unknown, "the broker has no record of a store")
        if not others and lost._is_bucket_missing:
            reason = f"the bucket of the object store {stores[0].name} does not exist"
            return store_fault(lost.text, reason, is_refusal=True)
        if not others:
            return ObjectLost(f"{lost.text}; keep objects unchanged, and for longer than their tasks")
        is_replaced = stores[0].directory and stores[0].name in others.values()
        reason = _not_mounted(stores[0]) if is_replaced else _differs(stores[0], others)
        return store_fault(lost.text, reason, f"if the other store is no longer used, run {_FORGET}")

    def _read(self) -> dict[str, str]:
        items = self._client().kv.items(KEY, call_timeout=CALL_SECONDS)
        return {each.field: each.value.decode(errors="replace") for each in items}

    @staticmethod
    def _others(
        recorded: dict[str, str], stores: Sequence[ObjectStore], limit: TransferTime
    ) -> dict[str, str]:
        own = {store_id for store in stores for store_id in store.ids("cannot read its id", limit)}
        return {store_id: name for store_id, name in recorded.items() if store_id not in own}


def _not_mounted(store: ObjectStore) -> str:
    return f"the object store {store.name} is not the directory that others have there; mount its volume"


def _differs(store: ObjectStore, others: dict[str, str]) -> str:
    other = min(others.values())
    where = " at another address" if other == store.name else ""
    return f"the object store {store.name} may be the wrong one, since other processes use {other}{where}"
