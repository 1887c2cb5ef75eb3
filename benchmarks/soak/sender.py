"""The long-lived sender, which sends every kind of task and verifies each result.

    python -m benchmarks.soak.sender SECONDS RATE

It prints JSON lines: `ready`, then `verified`, `latency` and `failure`.
"""

import asyncio
import json
import random
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

from benchmarks.harness import paced, percentile
from benchmarks.soak import tasks
from benchmarks.soak.celery_tasks import celery_digest
from tq import Retry, Task

RESULT_S_MAX = 110.0
REQUESTS_PER_SECOND = 5
REPORT_S = 5
APPROVAL_S = 5
"""How long a review waits for its signal."""


class Sender:
    def __init__(self, rate: int, celery_thread: ThreadPoolExecutor) -> None:
        self._batch = max(1, rate // REQUESTS_PER_SECOND)
        self._celery_thread = celery_thread
        self._client = tasks.app.async_client
        self._rng = random.Random(1)
        self._verified: Counter[str] = Counter()
        self._latencies_ms: list[float] = []

    async def run(self, seconds: float) -> None:
        """Each second has five batches of plain tasks, and one task of each other kind."""
        others = (self._review, self._remind, self._send_to_node, self._send_to_celery, self._stream)
        _print("ready")
        async with asyncio.TaskGroup() as group:
            async for number in paced(REQUESTS_PER_SECOND, int(seconds * REQUESTS_PER_SECOND)):
                group.create_task(self._reporting_errors(self._submit_batch))
                group.create_task(self._reporting_errors(others[number % len(others)]))
                if number % (REPORT_S * REQUESTS_PER_SECOND) == 0:
                    self._report(number / REQUESTS_PER_SECOND)
        self._report(seconds)

    def _report(self, at_s: float) -> None:
        for kind, count in self._verified.items():
            _print("verified", kind=kind, count=count)
        if self._latencies_ms:
            _print("latency", at_s=at_s, p99_ms=percentile(self._latencies_ms, 99))
        self._verified.clear()
        self._latencies_ms.clear()

    async def _reporting_errors(self, send: Callable[[], Awaitable[None]]) -> None:
        try:
            await send()
        except Exception as error:  # noqa: BLE001  it fails the soak, which goes on
            _print("failure", text=f"{send.__name__}: {error!r:.300}")

    def _check(self, kind: str, task_id: str, result: object, expected: object) -> None:
        if result == expected:
            self._verified[kind] += 1
        else:
            _print("failure", text=f"wrong result for {task_id}")

    def _text(self) -> str:
        return self._rng.randbytes(16).hex()

    def _task(self, payload: bytes) -> Task:
        rng = self._rng
        return Task(
            rng.choices(("hash", "fetch", "flaky"), (60, 38, 2))[0],
            payload,
            rng.choice((50, 150, 200)),
            queue=rng.choice(("default", "mail")),
            delay=rng.choices((None, 5), (9, 1))[0],
            retry=Retry("fixed", base=1),
            unique_key=rng.choices(("", payload[:16].hex()), (9, 1))[0],
        )

    async def _submit_batch(self) -> None:
        sizes = self._rng.choices((200, 2_000, 50_000), (80, 19, 1), k=self._batch)
        payloads = [self._rng.randbytes(size) for size in sizes]
        batch = [self._task(payload) for payload in payloads]
        began_s = time.perf_counter()
        task_ids = await self._client.submit_tasks(batch)
        self._latencies_ms.append((time.perf_counter() - began_s) * 1000)
        for task_id, payload in zip(task_ids, payloads, strict=True):
            result = await self._client.wait_for_result(task_id, RESULT_S_MAX)
            self._check("plain", task_id, result, tasks.hash_payload(payload))

    async def _review(self) -> None:
        text = self._text()
        handle = await tasks.review.asend(text)
        await asyncio.sleep(APPROVAL_S)
        await handle.asignal(tasks.SIGNAL)
        self._check("durable", handle.id, await handle.aresult(RESULT_S_MAX), tasks.digest(text))

    async def _remind(self) -> None:
        text = self._text()
        handle = await tasks.remind.asend(text)
        self._check("durable", handle.id, await handle.aresult(RESULT_S_MAX), tasks.digest(text))

    async def _send_to_node(self) -> None:
        text = self._text()
        handle = await tasks.node_digest.asend(text)
        self._check("to Node", handle.id, await handle.aresult(RESULT_S_MAX), tasks.digest(text))

    async def _stream(self) -> None:
        text = self._text()
        handle = await tasks.count.asend(text)
        async with asyncio.timeout(RESULT_S_MAX):
            values = [value async for value in handle.astream()]
        # An attempt that was killed has emitted some of them too.
        outcome = (values[-5:], await handle.aresult(RESULT_S_MAX))
        self._check("streamed", handle.id, outcome, (list(range(5)), tasks.digest(text)))

    async def _send_to_celery(self) -> None:
        text = self._text()
        loop = asyncio.get_running_loop()
        task_id, result = await loop.run_in_executor(self._celery_thread, _call_celery, text)
        self._check("Celery", task_id, result, tasks.digest(text))


def _call_celery(text: str) -> tuple[str, object]:
    result = celery_digest.delay(text)
    return result.id, result.get(RESULT_S_MAX)


def _print(event: str, **fields: object) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


async def _send(seconds: float, rate: int) -> None:
    with ThreadPoolExecutor(1) as celery_thread:
        try:
            await Sender(rate, celery_thread).run(seconds)
        finally:
            await tasks.app.aclose()


if __name__ == "__main__":
    asyncio.run(_send(float(sys.argv[1]), int(sys.argv[2])))
