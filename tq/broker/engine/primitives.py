"""Connects the key-value store and topics to the engine's life cycle, behind their cluster version."""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Callable

from tq.broker.backend import Peer, ReplyCallback
from tq.broker.engine.handler_table import HandlerTable
from tq.broker.engine.kv.collector import Collector
from tq.broker.engine.kv.handlers import KvHandlers
from tq.broker.engine.kv.watches import KeyWatches
from tq.broker.engine.proposer import Proposer
from tq.broker.engine.queries.batcher import ReadBatcher
from tq.broker.engine.topics import Topics
from tq.broker.machine.commands import KV_VERSION
from tq.broker.machine.machine import Machine
from tq.broker.metrics.samples import PrimitiveSamples
from tq.broker.sessions.registry import stepped_down_error
from tq.broker.storage.store import Store
from tq.errors import Unsupported
from tq.messages import Request


class Primitives:
    def __init__(
        self,
        loop: AbstractEventLoop,
        store: Store,
        reads: ReadBatcher,
        machine: Machine,
        proposer: Proposer,
        now_ms: Callable[[], int],
    ) -> None:
        self._machine = machine
        self._watches = KeyWatches()
        self._topics = Topics(loop)
        self._handlers = {
            **KvHandlers(store, reads, proposer, self._watches).handlers(),
            **self._topics.handlers(),
        }
        self.collect = Collector(store, reads, machine, proposer, now_ms).collect

    def handlers(self) -> HandlerTable:
        return dict.fromkeys(self._handlers, self._handle)

    def on_applied(self) -> None:
        """Call after every entry."""
        if changes := self._machine.kv.changes:
            self._watches.notify(changes)

    def sweep(self) -> None:
        """The leader's periodic job."""
        self._watches.report_stale()
        self.collect()

    def release(self, peer: Peer) -> None:
        """Forget a disconnected peer."""
        self._watches.release(peer)
        self._topics.release(peer)

    def on_step_down(self) -> None:
        """Dismiss watchers and subscribers, so that they find the new leader."""
        for peer in dict.fromkeys((*self._watches.keys.peers(), *self._topics.peers())):
            self.release(peer)
            peer.dismiss(stepped_down_error())

    def stop(self) -> None:
        self._topics.stop()

    def measures(self) -> PrimitiveSamples:
        totals, topics = self._machine.kv.totals, self._topics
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

    def _handle(self, peer: Peer, request: Request, answer: ReplyCallback) -> None:
        # Reads and topics wait for the version too: the next leader might not know them.
        version = self._machine.state.version
        if version >= KV_VERSION:
            self._handlers[type(request)](peer, request, answer)
            return
        answer(
            Unsupported(
                f"{type(request).__name__} needs cluster version {KV_VERSION}, but the current version is"
                f" {version}; upgrade every broker and remove any max_cluster_version setting"
            )
        )
