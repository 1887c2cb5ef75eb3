"""Handles the requests of the key-value store."""

from __future__ import annotations

from functools import partial

from tq.broker.backend import Peer, ReplyCallback
from tq.broker.engine.handler_table import HandlerTable
from tq.broker.engine.kv.reader import read_page
from tq.broker.engine.kv.watches import KeyWatches
from tq.broker.engine.proposer import Proposer
from tq.broker.engine.queries.batcher import ReadBatcher, as_error
from tq.broker.machine.commands import DeleteField, PutField
from tq.broker.storage.store import Store
from tq.messages import Done, KvDelete, KvGet, KvPage, KvPut, KvUnwatch, KvWatch


class KvHandlers:
    def __init__(self, store: Store, reads: ReadBatcher, proposer: Proposer, watches: KeyWatches) -> None:
        self._store = store
        self._reads = reads
        self._proposer = proposer
        self._watches = watches

    def handlers(self) -> HandlerTable:
        return {
            KvPut: self._put,
            KvGet: self._get,
            KvDelete: self._delete,
            KvWatch: self._watch,
            KvUnwatch: self._unwatch,
        }

    def _put(self, peer: Peer, request: KvPut, answer: ReplyCallback) -> None:
        self._proposer.add(PutField(*request), answer, size=len(request.value))

    def _delete(self, peer: Peer, request: KvDelete, answer: ReplyCallback) -> None:
        self._proposer.add(DeleteField(*request), answer)

    def _get(self, peer: Peer, request: KvGet, answer: ReplyCallback) -> None:
        def done(page: KvPage | Exception) -> None:
            answer(as_error(page) if isinstance(page, Exception) else page)

        self._reads.call(partial(self._read, request), done, peer)

    def _read(self, request: KvGet) -> KvPage:
        page = read_page(self._store, request)
        self._reads.count_bytes(sum(len(item.value) for item in page.items))
        return page

    def _watch(self, peer: Peer, request: KvWatch, answer: ReplyCallback) -> None:
        answer(self._watches.keys.add(peer, request.keys) or Done())

    def _unwatch(self, peer: Peer, request: KvUnwatch, answer: ReplyCallback) -> None:
        self._watches.remove(peer, request.keys)
        answer(Done())
