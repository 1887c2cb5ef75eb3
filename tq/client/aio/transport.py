"""Everything that a client owns in one event loop. `scripts/unasync.py` generates `sync/transport.py`."""

from tq.client.aio.listener import Listener
from tq.client.aio.pool import ConnectionPool, PoolOptions
from tq.client.aio.writer import BackgroundWriter
from tq.dialling.selector import Rng


class ClientTransport(ConnectionPool):
    """A client's connection pool, with its background listener and writer. Each starts on first use."""

    def __init__(self, options: PoolOptions, rng: Rng) -> None:
        super().__init__(options, rng)
        self.writer = BackgroundWriter(self, rng)
        self.listener = Listener(options, rng)

    async def close(self) -> None:
        try:
            await self.listener.close()
            await self.writer.close()
        finally:
            await super().close()

    def abandon(self) -> None:
        self.listener.abandon()
        super().abandon()
