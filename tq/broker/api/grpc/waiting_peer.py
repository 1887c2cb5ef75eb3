"""The peer of a unary call that waits in a long poll."""

import asyncio

from tq.broker.backend import NullPeer
from tq.errors import TqError


class WaitingPeer(NullPeer):
    """Represents a gRPC call that waits for a task.

    Its `ended` gets the reason if the broker stops, the key is revoked or the namespace is deleted.
    """

    def __init__(self) -> None:
        self.ended: asyncio.Future[TqError] = asyncio.get_running_loop().create_future()

    def end(self, error: TqError) -> None:
        if not self.ended.done():
            self.ended.set_result(error)
