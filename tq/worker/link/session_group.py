"""A worker's sessions as a whole: one for ordinary tasks, and one for each batch handler."""

import asyncio
from collections.abc import Sequence

from tq.client.send_buffer import SendBufferProbe
from tq.worker.link.worker_session import WorkerSession


class SessionGroup:
    def __init__(self, members: Sequence[WorkerSession]) -> None:
        self.members = members
        self.identities = [each.identity for each in members]
        self.connections = [each.connection for each in members]
        self.results = [each.results for each in members]
        self._probes = [SendBufferProbe() for _ in members]

    @property
    def is_registered(self) -> bool:
        return all(each.is_registered for each in self.connections)

    @property
    def is_held(self) -> bool:
        return any(each.is_held for each in self.connections)

    @property
    def unsettled(self) -> int:
        return sum(each.count for each in self.results)

    @property
    def returned(self) -> int:
        """The number of tasks that went back to the broker without having started."""
        return sum(each.prefetch.returned for each in self.members)

    def is_progressing(self) -> bool:
        """Whether any session has moved bytes since the last call."""
        moved = [each.is_progressing(seen) for each, seen in zip(self.connections, self._probes, strict=True)]
        return any(moved)

    def check_sessions(self) -> None:
        for connection in self.connections:
            connection.check_session()

    async def caught_up(self) -> bool:
        return all(await asyncio.gather(*(each.caught_up() for each in self.connections)))

    async def deregister(self) -> None:
        await asyncio.gather(*(each.deregister() for each in self.connections))
