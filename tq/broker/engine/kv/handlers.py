"""Handles the requests of the key-value store, and runs its watches and expiry."""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from functools import partial

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.engine.handlers.topics import Topics
from tq.broker.engine.kv.collector import Collector
from tq.broker.engine.kv.reader import list_keys, read_page
from tq.broker.engine.kv.watches import KeyWatches
from tq.broker.engine.queries.batcher import ReadBatcher, as_reply
from tq.broker.machine.commands import DeleteField, PutField
from tq.broker.machine.effects import ApplyResult
from tq.broker.machine.machine import Machine
from tq.broker.metrics.samples import PrimitiveSamples
from tq.broker.sessions.registry import stepped_down_error
from tq.broker.storage.store import Store
from tq.messages import Done, KvDelete, KvGet, KvList, KvPage, KvPut, KvUnwatch, KvWatch


class KvHandlers(Component):
    def __init__(
        self,
        loop: AbstractEventLoop,
        store: Store,
        reads: ReadBatcher,
        machine: Machine,
        proposer: Proposer,
        now_ms: Callable[[], int],
    ) -> None:
        self._kv = machine.kv
        self._store = store
        self._reads = reads
        self._proposer = proposer
        self._watches = KeyWatches(loop)
        self.collect = Collector(store, reads, machine, proposer, now_ms).collect

    def handlers(self) -> HandlerTable:
        return {
            KvPut: self._put,
            KvGet: self._get,
            KvList: self._list,
            KvDelete: self._delete,
            KvWatch: self._watch,
            KvUnwatch: self._unwatch,
        }

    def on_applied(self, outcome: ApplyResult) -> None:
        if changes := self._kv.changes:
            self._watches.notify(changes)

    def on_step_down(self) -> None:
        """Dismiss the watchers, so that they find the new leader."""
        for peer in self._watches.keys.peers():
            self.disconnected(peer)
            peer.dismiss(stepped_down_error())

    def sweep(self) -> None:
        self.collect()

    def stop(self) -> None:
        self._watches.stop()

    def disconnected(self, peer: Peer) -> None:
        self._watches.release(peer)

    def measures(self, topics: Topics) -> PrimitiveSamples:
        totals = self._kv.totals
        return PrimitiveSamples(
            keys=totals.keys,
            fields=totals.fields,
            value_bytes=totals.value_bytes,
            watches=self._watches.keys.count,
            skipped_changes=self._watches.skipped,
            subscriptions=topics.subscriptions.count,
            delivered_messages=topics.delivered,
            dropped_messages=topics.dropped,
        )

    def _put(self, peer: Peer, request: KvPut, on_reply: ReplyCallback) -> None:
        self._proposer.add(PutField(*request), on_reply, size=len(request.value))

    def _delete(self, peer: Peer, request: KvDelete, on_reply: ReplyCallback) -> None:
        self._proposer.add(DeleteField(*request), on_reply)

    def _get(self, peer: Peer, request: KvGet, on_reply: ReplyCallback) -> None:
        self._reads.call(partial(self._read, request), lambda page: on_reply(as_reply(page)), peer)

    def _list(self, peer: Peer, request: KvList, on_reply: ReplyCallback) -> None:
        self._reads.call(
            partial(list_keys, self._store, request), lambda page: on_reply(as_reply(page)), peer
        )

    def _read(self, request: KvGet) -> KvPage:
        page = read_page(self._store, request)
        self._reads.count_bytes(sum(len(item.value) for item in page.items))
        return page

    def _watch(self, peer: Peer, request: KvWatch, on_reply: ReplyCallback) -> None:
        on_reply(self._watches.keys.add(peer, request.keys) or Done())

    def _unwatch(self, peer: Peer, request: KvUnwatch, on_reply: ReplyCallback) -> None:
        self._watches.remove(peer, request.keys)
        on_reply(Done())
