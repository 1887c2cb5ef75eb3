"""The blocking key-value store client.

Generated from `tq/client/aio/kv.py` by `scripts/unasync.py`. Do not edit.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from itertools import batched
from typing import cast

from tq.client.changes import Change, next_read
from tq.client.sync.transport import ClientTransport
from tq.client.sync.waits import Future
from tq.client.sync.watches import Watch
from tq.errors import BadRequest
from tq.messages import Done, KvDelete, KvGet, KvItem, KvKey, KvKeys, KvList, KvPage, KvPut, KvWritten
from tq.model.limits import KV_ITEMS_MAX
from tq.model.parsing import Duration, duration_ms
from tq.protocol.validate import check_request


class KeyValue:
    """The replicated key-value store: each key has named fields, each with a value and its own TTL.

    Every call is retried until its deadline. It first waits for this client's earlier `_nowait` writes to the
    same keys, so you read your own writes.
    """

    def __init__(
        self, transport: Callable[[], ClientTransport], timeout_for: Callable[[Duration | None], float]
    ) -> None:
        self._transport = transport
        self._timeout_for = timeout_for

    def put(
        self,
        key: str,
        value: bytes,
        *,
        field: str = "",
        ttl: Duration | None = None,
        seal: bool = False,
        call_timeout: Duration | None = None,
    ) -> KvWritten:
        """Write a field durably. Returns whether it was written, and the key's number of fields.

        ttl: delete the field after this long; None keeps it.
        seal: refuse later puts to the field until it expires or is deleted.
        """
        return cast(KvWritten, self._write(_put(key, field, value, ttl, seal=seal), call_timeout))

    def put_nowait(
        self,
        key: str,
        value: bytes,
        *,
        field: str = "",
        ttl: Duration | None = None,
        seal: bool = False,
        call_timeout: Duration | None = None,
    ) -> Future[KvWritten]:
        """Write a field in the background. Writes to one key keep their order; a failure is logged.

        Raises BadRequest or PayloadTooLarge for invalid arguments, and QueueFull if 64 MiB are unsent.
        """
        request = _put(key, field, value, ttl, seal=seal)
        return self._transport().writer.send(request, self._timeout_for(call_timeout))

    def delete(self, key: str, *, field: str | None = None, call_timeout: Duration | None = None) -> None:
        """Delete one field or, by default, all fields of the key at once. A missing one is not an error."""
        self._write(check_request(KvDelete(key, field)), call_timeout)

    def delete_nowait(
        self, key: str, *, field: str | None = None, call_timeout: Duration | None = None
    ) -> Future[Done]:
        """Delete a field or a key in the background; see `put_nowait`."""
        request = check_request(KvDelete(key, field))
        return self._transport().writer.send(request, self._timeout_for(call_timeout))

    def flush(self, *, call_timeout: Duration | None = None) -> None:
        """Wait until every `_nowait` write so far has succeeded or failed."""
        self._transport().writer.wait(None, self._timeout_for(call_timeout))

    def get(self, key: str, *, field: str = "", call_timeout: Duration | None = None) -> bytes | None:
        """Return a field's value, or None if there is none."""
        items = self.items(key, field=field, call_timeout=call_timeout)
        return items[0].value if items else None

    def items(
        self, keys: str | Iterable[str], *, field: str | None = None, call_timeout: Duration | None = None
    ) -> list[KvItem]:
        """Return all fields of the keys, or only `field` of each, in key order and then by field name.

        They are read in pages, each with its own `call_timeout`, so the result is not a snapshot.
        """
        wanted = (keys,) if isinstance(keys, str) else tuple(keys)
        items: list[KvItem] = []
        for part in batched(wanted, KV_ITEMS_MAX):
            request: KvGet | None = KvGet(part, field)
            while request is not None:
                page = self._read(request, call_timeout)
                items += page.items
                request = next_read(request, page)
        return items

    def count(self, key: str, *, call_timeout: Duration | None = None) -> int:
        """Return the key's number of fields, without reading them."""
        return (self._read(KvGet((key,), limit=0), call_timeout)).field_counts[0]

    def keys(
        self, prefix: str = "", *, page_size: int = KV_ITEMS_MAX, call_timeout: Duration | None = None
    ) -> Iterator[KvKey]:
        """Iterate in order over the keys that start with `prefix`, with their field counts and sizes.

        They are read in pages, each with its own `call_timeout`, so the result is not a snapshot.
        """
        request = check_request(KvList(prefix, "", page_size))
        self.flush(call_timeout=call_timeout)
        while True:
            page = cast(KvKeys, self._transport().call(request, self._timeout_for(call_timeout)))
            for key in page.keys:
                yield key
            if not page.next_start:
                return
            request = request._replace(start=page.next_start)

    def watch(
        self,
        keys: str | Iterable[str] = (),
        callback: Callable[[Change], object] | None = None,
        *,
        call_timeout: Duration | None = None,
    ) -> Watch:
        """Follow keys: their current fields are delivered before this returns, then each change.

        Intermediate values may be skipped, for example across a failover, but never the final state.
        callback: receives the changes one at a time, in the background. Without it, they are queued.
        """
        watch = Watch(self._transport().listener, callback, self._timeout_for(call_timeout))
        watch.open(keys)
        return watch

    def _write(self, request: KvPut | KvDelete, call_timeout: Duration | None) -> object:
        transport, timeout_s = self._transport(), self._timeout_for(call_timeout)
        transport.writer.wait((request.key,), timeout_s)
        return transport.call(request, timeout_s)

    def _read(self, request: KvGet, call_timeout: Duration | None) -> KvPage:
        transport, timeout_s = self._transport(), self._timeout_for(call_timeout)
        transport.writer.wait(check_request(request).keys, timeout_s)
        return cast(KvPage, transport.call(request, timeout_s))


def _put(key: str, field: str, value: bytes, ttl: Duration | None, *, seal: bool) -> KvPut:
    ttl_ms = 0 if ttl is None else duration_ms(ttl, "ttl")
    if ttl is not None and not ttl_ms:
        raise BadRequest(f"ttl is {ttl!r}; give at least 1 ms, or None to keep the field")
    # From the system, because a forked child would repeat its parent's pseudo-random numbers.
    put_id = int.from_bytes(os.urandom(8)) >> 1
    return check_request(KvPut(key, field, value, ttl_ms, seal, put_id))
