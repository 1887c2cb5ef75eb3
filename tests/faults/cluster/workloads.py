"""Client load during the campaign: submits, reads and recovery probes."""

import asyncio
import random
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from lab.network import NodeAddress
from tests.faults.cluster.api_submits import APIS
from tests.faults.cluster.history import History
from tq import AsyncClient
from tq.errors import Outcome, TaskNotFound, TqError
from tq.messages import GetTask
from tq.model import ids
from tq.model.task import TaskSpec, TaskView

QUEUE, TASK_TYPE = "chaos", "fenced"
BATCH_TASKS_MAX = 20
WORK_MS_MAX = 60
MAX_RETRIES = 100
"""High enough that no task runs out of retries."""
HEAVY_BATCH_BYTES, HEAVY_TASKS = 1024**2, 8
CALL_SECONDS = 6.0
"""Longer than an election, shorter than most faults: some calls must end unknown."""
API_PAUSE_SECONDS = 0.4
"""Several slow submitters for each API ensure that some reach a node before it detects a fault."""
KEEPALIVE_SECONDS = 2.0
RECOVERY_SECONDS_MAX = 45.0
LINEARIZABLE = 2
WATCHED_MAX = 2_000
"""Tasks whose reads are compared; the oldest are forgotten."""


class Workloads:
    """The client activity in one namespace. `pause` is the seconds between one submitter's requests."""

    def __init__(
        self,
        addresses: str,
        history: History,
        rng: random.Random,
        *,
        pause: float,
        new_id: Callable[[], bytes],
    ) -> None:
        self._new_id = new_id
        self._addresses = addresses
        self._history = history
        self._rng = rng
        self._pause = pause
        self._watched: OrderedDict[bytes, TaskView | None] = OrderedDict()
        self._stop = asyncio.Event()

    def client(self) -> AsyncClient:
        return AsyncClient(self._addresses, timeout=CALL_SECONDS, keepalive=KEEPALIVE_SECONDS)

    async def run(
        self, node_addresses: Sequence[NodeAddress], *, submitters: int, namespace: str = ""
    ) -> None:
        """Run until `stop`, then finish the requests in flight. REST and gRPC calls name `namespace`."""
        rngs = [random.Random(self._rng.random()) for _ in range(submitters + 1)]
        async with asyncio.TaskGroup() as group:
            group.create_task(self._read_on(rngs.pop()))
            for rng in rngs:
                group.create_task(self._submit_on(rng))
            for api in [*APIS] * submitters:
                group.create_task(
                    self._submit_through(api, node_addresses, namespace, random.Random(self._rng.random()))
                )

    def stop(self) -> None:
        self._stop.set()

    async def recovered(self, client: AsyncClient) -> float | None:
        """Seconds until a new submit is acknowledged, or None on timeout."""
        start = time.perf_counter()
        while (waited := time.perf_counter() - start) < RECOVERY_SECONDS_MAX:
            if await self._submit(client, (self._task(self._rng),)):
                return time.perf_counter() - start
            if time.perf_counter() - start - waited < 0.01:
                await asyncio.sleep(0.01)
        return None

    async def submit_bytes(self, total_bytes: int) -> None:
        """Submit tasks with so many bytes of payload in all, or as many as are taken in time."""
        async with self.client() as client:
            for _ in range(total_bytes // HEAVY_BATCH_BYTES):
                tasks = tuple(
                    self._task(self._rng, size=HEAVY_BATCH_BYTES // HEAVY_TASKS) for _ in range(HEAVY_TASKS)
                )
                await self._submit(client, tasks)

    # ------------------------------------------------------------ submitting

    async def _submit_on(self, rng: random.Random) -> None:
        async with self.client() as client:
            while not self._stop.is_set():
                size = rng.randint(2, BATCH_TASKS_MAX) if rng.random() < 0.2 else 1
                await self._submit(client, tuple(self._task(rng) for _ in range(size)))
                await asyncio.sleep(self._pause)

    async def _submit_through(
        self, api: str, node_addresses: Sequence[NodeAddress], namespace: str, rng: random.Random
    ) -> None:
        """To any node, which has to find the leader itself."""
        loop = asyncio.get_running_loop()
        with ThreadPoolExecutor(1) as thread:  # healing a fault needs the loop's default executor
            while not self._stop.is_set():
                task = self._task(rng)
                failure = await loop.run_in_executor(
                    thread, APIS[api], rng.choice(node_addresses), namespace, task
                )
                self._history.counts[f"submits by {api}: {failure or 'acknowledged'}"] += 1
                if failure is None:
                    self._acknowledged([task.task_id])
                elif failure is Outcome.UNKNOWN:
                    self._history.doubtful.add(task.task_id)
                else:
                    self._history.refused.add(task.task_id)
                await asyncio.sleep(API_PAUSE_SECONDS)

    async def _submit(self, client: AsyncClient, tasks: tuple[TaskSpec, ...]) -> bool:
        """Return whether the submit was acknowledged, after the client's own retries."""
        task_ids = [task.task_id for task in tasks]
        try:
            answered = await client.submit_tasks(tasks)
        except TqError as error:
            self._failed(task_ids, error)
            return False
        if answered != [ids.to_text(task_id) for task_id in task_ids]:
            self._history.violated(f"a submit of {task_ids} was answered with {answered}")
        self._acknowledged(task_ids)
        return True

    def _task(self, rng: random.Random, *, size: int = 0) -> TaskSpec:
        """`size` is the approximate minimum payload size."""
        payload = b"%d " % rng.randint(0, WORK_MS_MAX) + bytes(size)
        return TaskSpec(self._new_id(), TASK_TYPE, payload, queue=QUEUE, max_retries=MAX_RETRIES)

    def _acknowledged(self, task_ids: list[bytes]) -> None:
        self._history.acknowledged.update(task_ids)
        self._watched.update(dict.fromkeys(task_ids))
        while len(self._watched) > WATCHED_MAX:
            self._watched.popitem(last=False)

    def _failed(self, task_ids: list[bytes], error: TqError) -> None:
        history = self._history
        if error.outcome is Outcome.UNKNOWN:
            history.counts["unknown outcomes"] += 1
            history.doubtful.update(task_ids)
            history.doubtful_batches.append(tuple(task_ids))
        else:
            history.counts[f"submits that did not happen ({error.code})"] += 1
            history.refused.update(task_ids)

    # ------------------------------------------------------------ reading

    async def _read_on(self, rng: random.Random) -> None:
        async with self.client() as client:
            while not self._stop.is_set():
                await asyncio.sleep(self._pause)
                if self._watched:
                    await self._read(client, rng.choice(list(self._watched)))

    async def _read(self, client: AsyncClient, task_id: bytes) -> None:
        """Check that an acknowledged task exists and that its reads are monotonic."""
        before = self._watched.get(task_id)
        try:
            view = await client.call(GetTask(task_id, consistency=LINEARIZABLE))
        except TaskNotFound:
            self._history.violated(f"task {task_id.hex()} was acknowledged, and then a read did not find it")
            return
        except TqError:
            self._history.counts["reads without an answer"] += 1
            return
        assert isinstance(view, TaskView), view
        self._history.counts["status reads"] += 1
        if before is not None and _goes_back(before, view):
            self._history.violated(
                f"task {task_id.hex()} was read as {before.status} with {len(before.attempts)} attempts, "
                f"then as {view.status} with {len(view.attempts)}"
            )
        if task_id in self._watched:
            self._watched[task_id] = view


def _goes_back(before: TaskView, after: TaskView) -> bool:
    if before.has_ended:
        return after.state != before.state or after.result != before.result
    return len(after.attempts) < len(before.attempts)
