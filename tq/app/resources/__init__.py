"""Shared resources: clients and pools that the tasks of one process open once.

    @app.resource
    async def http() -> AsyncIterator[httpx.AsyncClient]:
        async with httpx.AsyncClient() as client:
            yield client

A sync resource belongs to the process. An async one belongs to an event loop, where an asyncio task of its
own holds it open. That task enters and leaves the generator, as task groups require, and outlives the caller
that asked first.

`table` has the rules of a reset, and `waits` keeps openings out of time limits.
"""

from tq.app.resources.resource import AppResources, Resource

__all__ = ["AppResources", "Resource"]
