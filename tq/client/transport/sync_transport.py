"""The blocking transport: all that a client owns in one process.

Generated from `tq/client/transport/aio_transport.py` by `scripts/unasync.py`. Do not edit.
"""

from __future__ import annotations

from tq.client.routing import Rng
from tq.client.transport.sync_listener import Listener
from tq.client.transport.sync_pool import ConnectionPool, PoolOptions
from tq.client.transport.sync_writer import BackgroundWriter


class ClientTransport(ConnectionPool):
    """The pool for calls, with the two background services. Each starts on first use."""

    def __init__(self, options: PoolOptions, rng: Rng) -> None:
        super().__init__(options, rng)
        self.writer = BackgroundWriter(self, rng)
        self.listener = Listener(options, rng)

    def close(self) -> None:
        try:
            self.listener.close()
            self.writer.close()
        finally:
            super().close()

    def abandon(self) -> None:
        self.listener.abandon()
        super().abandon()
