"""The broker's namespaces beside `default`: a busy one, an idle one, and one that comes and goes.

`namespaces` is about those of the kernel.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Iterator
from itertools import count
from typing import TypeVar

from tests.faults.cluster.history import History
from tests.faults.cluster.workloads import CALL_SECONDS, KEEPALIVE_SECONDS, QUEUE, TASK_TYPE
from tq import AsyncClient
from tq.errors import NamespaceNotFound, TqError, Unsupported
from tq.messages import CreateNamespace, DeleteNamespace, NamespaceSettings
from tq.model import ids
from tq.model.task import TaskSpec

BUSY, IDLE = "busy", "idle"
KEY = "owner"
TASKS = tuple(TaskSpec(bytes([n]) * 16, TASK_TYPE, b"0", queue=QUEUE) for n in range(1, 6))
"""Stay pending in the namespaces that have no worker, unless another's worker takes them."""
SETUP_SECONDS_MAX = 60.0
RETRY_SECONDS = 0.2
CHURN_PAUSE_SECONDS = 0.5
PROMPT_SECONDS = 0.8
"""Less than an election: nothing has given up on a request that is answered sooner, and sent it again."""
IDS_KEPT = 1_000

_T = TypeVar("_T")


def url_of(addresses: str, namespace: str) -> str:
    return f"tq://{addresses}/{namespace}"


class SharedIds:
    """Lets the busy namespace submit the ids that `default` has just submitted."""

    def __init__(self) -> None:
        self._recent: deque[bytes] = deque(maxlen=IDS_KEPT)

    def new(self) -> bytes:
        self._recent.append(ids.new_id())
        return self._recent[-1]

    def reuse(self) -> bytes:
        return self._recent.pop() if self._recent else ids.new_id()


async def create(addresses: str) -> None:
    """Create the busy namespace and the idle one, which is never written to again."""
    async with (
        AsyncClient(addresses, timeout=SETUP_SECONDS_MAX) as client,
        asyncio.timeout(SETUP_SECONDS_MAX),
    ):
        for name in (BUSY, IDLE):
            await _create_once_supported(client, name)
    async with AsyncClient(url_of(addresses, IDLE), timeout=SETUP_SECONDS_MAX) as client:
        await _fill(client, IDLE.encode())


async def check_idle(addresses: str, history: History) -> None:
    async with AsyncClient(url_of(addresses, IDLE), timeout=SETUP_SECONDS_MAX) as client:
        if (found := await _contents(client)) != _filled(IDLE.encode()):
            history.violated(f"the idle namespace has changed to {found}")


async def check_new(addresses: str, history: History) -> None:
    """A new namespace starts empty, so it has not got the number of an earlier one."""
    async with AsyncClient(addresses, timeout=SETUP_SECONDS_MAX) as client:
        await client.call(CreateNamespace("new"))
    async with AsyncClient(url_of(addresses, "new"), timeout=SETUP_SECONDS_MAX) as client:
        if (found := await _contents(client)) != _EMPTY:
            history.violated(f"a new namespace starts with {found}")


class Churn:
    """Creates, fills, reads and deletes a namespace, again and again.

    A request that was sent twice may arrive after the deletion. So a name is only expected to be gone, and is
    only used again, if every request for it was answered promptly.
    """

    def __init__(self, addresses: str, history: History) -> None:
        self._addresses, self._history = addresses, history
        self._is_prompt = True

    async def run(self, stop: asyncio.Event) -> None:
        names: Iterator[str] = (f"passing-{number}" for number in count())
        name, is_reused = next(names), False
        async with self._client(self._addresses) as operator:
            while not stop.is_set():
                self._is_prompt = True
                await self._use(operator, name, is_reused=is_reused)
                await self._delete(operator, name, stop)
                name, is_reused = (name, True) if self._is_prompt else (next(names), False)
                await asyncio.sleep(CHURN_PAUSE_SECONDS)

    async def _use(self, operator: AsyncClient, name: str, *, is_reused: bool) -> None:
        history, value = self._history, ids.new_id()
        try:
            await self._timed(operator.call(CreateNamespace(name)))
            history.counts["namespaces created again" if is_reused else "namespaces created"] += 1
            async with self._client(url_of(self._addresses, name)) as client:
                await self._timed(client.kv.put("first", b""))  # a deposed leader would still answer reads
                if (found := await self._timed(_contents(client))) != _EMPTY:
                    history.violated(f"the namespace {name} starts with {found}")
                await self._timed(_fill(client, value))
                await asyncio.sleep(CHURN_PAUSE_SECONDS)
                if (found := await self._timed(_contents(client))) != _filled(value):
                    history.violated(f"the namespace {name} was filled and has {found}")
        except NamespaceNotFound:
            if is_reused:  # a node that is behind has applied the earlier deletion, and disconnected us
                history.counts["callers of a reused name that were disconnected"] += 1
            else:
                history.violated(f"the namespace {name} was created and is not found")
        except TqError as error:
            history.counts[f"uses of a new namespace that failed ({error.code})"] += 1

    async def _delete(self, operator: AsyncClient, name: str, stop: asyncio.Event) -> None:
        while True:
            try:
                await self._timed(operator.call(DeleteNamespace(name)))
                self._history.counts["namespaces deleted"] += 1
                break
            except TqError as error:
                if isinstance(error, NamespaceNotFound) or stop.is_set():
                    return
                await asyncio.sleep(RETRY_SECONDS)
        if self._is_prompt:
            await self._check_gone(name)

    async def _check_gone(self, name: str) -> None:
        try:
            async with self._client(url_of(self._addresses, name)) as client:
                await client.kv.put(KEY, b"late")
        except TqError as error:
            self._is_prompt = isinstance(error, NamespaceNotFound)
        else:
            self._history.violated(f"the namespace {name} took a write after its deletion")

    async def _timed(self, call: Awaitable[_T]) -> _T:
        was_prompt, self._is_prompt, start = self._is_prompt, False, time.monotonic()
        result = await call
        self._is_prompt = was_prompt and time.monotonic() - start < PROMPT_SECONDS
        return result

    @staticmethod
    def _client(address: str) -> AsyncClient:
        return AsyncClient(address, timeout=CALL_SECONDS, keepalive=KEEPALIVE_SECONDS)


_Contents = tuple[bytes | None, set[tuple[str, str]]]
_EMPTY: _Contents = None, set()


async def _create_once_supported(client: AsyncClient, name: str) -> None:
    while True:
        try:
            await client.call(CreateNamespace(name, NamespaceSettings(max_waiting=0)))
        except Unsupported:  # the cluster version has not risen yet
            await asyncio.sleep(RETRY_SECONDS)
        else:
            return


async def _fill(client: AsyncClient, value: bytes) -> None:
    await client.submit_tasks(TASKS)
    await client.kv.put(KEY, value)


def _filled(value: bytes) -> _Contents:
    return value, {(ids.to_text(task.task_id), "pending") for task in TASKS}


async def _contents(client: AsyncClient) -> _Contents:
    value, tasks = await client.kv.get(KEY), (await client.list_tasks()).tasks
    return value, {(task.task_id, task.status) for task in tasks}
