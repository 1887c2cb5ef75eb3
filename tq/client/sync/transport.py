"""The blocking transport: all that a client owns in one process.

Generated from `tq/client/aio/transport.py` by `scripts/unasync.py`. Do not edit.
"""

from tq.client.sync.listener import Listener
from tq.client.sync.pool import ConnectionPool, PoolOptions
from tq.client.sync.writer import BackgroundWriter
from tq.dialling.selector import Rng


class ClientTransport(ConnectionPool):
    """A client's connection pool, with its background listener and writer. Each starts on first use."""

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
