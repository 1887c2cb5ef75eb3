"""Repeatedly breaks Redis, PostgreSQL and the broker while a StackDuck producer and consumer run.

A trigger records every completion. Each acknowledged job must complete exactly once.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import asyncpg
import grpc

from lab.ports import ReservedPort
from lab.processes import Process
from lab.servers import PostgresServer, RedisServer
from tests.integration.broker.api.grpc.serving import Client
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tq.broker.stackduck.stores.postgres_connection import UNAVAILABLE_ERRORS
from tq.proto import stackduck_pb2 as duck

DIAL = (("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 500))
"""gRPC's default reconnect backoff grows to two minutes, longer than the gap between faults."""
BREAK_S = (0.2, 1.5)
"""How long a server is stopped, and how long the load runs between two faults."""
CALL_S = 15.0
HANDS = 16
"""Consumer concurrency. A serial consumer would lag far behind the faults."""
TRIES_MAX, RETRY_S = 40, 0.25
"""Number and spacing of attempts to complete a job."""
STILL_LOOKS = 1_500
LOOK_S = 0.1
"""Give up after this many polls without progress. Polls rather than seconds, in case this process stalls."""
BACKLOG_MAX = 500
"""The producer waits when this many acknowledged jobs are unfinished."""
ROUNDS_KINDS = ("redis kill", "redis stop", "postgres kill", "postgres stop", "broker kill", "broker stop")
WAITING = "SELECT count(*) AS n FROM jobs WHERE lower(status) IN ('queued', 'running')"
AUDIT = """
CREATE TABLE audit (id UUID);
CREATE FUNCTION note() RETURNS TRIGGER AS $$
  BEGIN INSERT INTO audit VALUES (NEW.id); RETURN NEW; END $$ LANGUAGE plpgsql;
CREATE TRIGGER note AFTER UPDATE ON jobs FOR EACH ROW
    WHEN (NEW.status = 'completed' AND OLD.status IS DISTINCT FROM 'completed') EXECUTE FUNCTION note();
"""


class Verdict(NamedTuple):
    """Acknowledged jobs, and those that were lost (no row or wrong status), left unfinished or completed
    twice.
    """

    rounds: int
    acknowledged: int
    refused: int
    lost: int
    left: int
    twice: int

    @property
    def is_fine(self) -> bool:
        return not (self.lost or self.left or self.twice)


class Campaign:
    def __init__(
        self, directory: Path, rng: random.Random, *, broker: Sequence[str] = (), with_redis: bool = True
    ) -> None:
        """`broker` is the command that replaces tq-broker."""
        self._directory = directory
        self._rng = rng
        self._command = broker
        self._with_redis = with_redis
        self._acknowledged: set[str] = set()
        self._completed: set[str] = set()
        self._refused = 0
        self._is_over = False

    async def run(
        self,
        rounds: int,
        say: Callable[[str], None] = lambda _: None,
        *,
        kinds: Sequence[str] = ROUNDS_KINDS,
    ) -> Verdict:
        """Inject each kind of fault the given number of times, shuffled."""
        with RedisServer() as redis, PostgresServer() as postgres, ReservedPort() as port:
            self._redis, self._postgres, self._port = redis, postgres, port
            self._broker = await asyncio.to_thread(self._start)
            await asyncio.to_thread(self._broker.wait_for_event, "ready")
            await self._sql(AUDIT)
            load = [asyncio.create_task(each()) for each in (self._produce, self._consume)]
            try:
                faults = [kind for kind in kinds for _ in range(rounds)]
                self._rng.shuffle(faults)
                for number, fault in enumerate(faults, 1):
                    await self._progress()
                    await self._break(fault)
                    say(f"{number} of {len(faults)}: {fault}, {len(self._acknowledged)} acknowledged")
                self._is_over = True
                await load[0]
                await self._drained(load[1])
            finally:
                for task in load:
                    task.cancel()
                await asyncio.gather(*load, return_exceptions=True)
                await asyncio.to_thread(self._broker.kill)
            return await self._verdict(len(faults))

    async def _progress(self) -> None:
        """Wait, for a bounded time, until jobs are acknowledged again."""
        before = len(self._acknowledged)
        await asyncio.sleep(self._rng.uniform(*BREAK_S))
        with suppress(TimeoutError):
            async with asyncio.timeout(CALL_S):
                while len(self._acknowledged) == before:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)

    def _start(self) -> Process:
        config = self._directory / "tq.yaml"
        redis_url = repr(self._redis.url) if self._with_redis else "null"
        config.write_text(f"backend: {{redis_url: {redis_url}, database_url: '{self._postgres.url}'}}\n")
        flags = ("--config", str(config), "--grpc-port", str(self._port.number))
        return start_broker(self._directory, *flags, command=self._command, grace_s=SHORT_GRACE_S)

    async def _break(self, fault: str) -> None:
        who, _, how = fault.partition(" ")
        server = self._redis if who == "redis" else self._postgres
        if who == "broker" and how == "kill":
            await asyncio.to_thread(self._broker.kill)
            self._broker = await asyncio.to_thread(self._start)
            await asyncio.to_thread(self._broker.wait_for_event, "ready")
        elif who == "broker":
            self._broker.send(19)  # SIGSTOP
            await asyncio.sleep(self._rng.uniform(*BREAK_S))
            self._broker.send(18)  # SIGCONT
        elif how == "kill":
            await asyncio.to_thread(server.kill)
            await asyncio.sleep(self._rng.uniform(*BREAK_S))
            await asyncio.to_thread(server.start)
        else:
            server.pause()
            await asyncio.sleep(self._rng.uniform(*BREAK_S))
            server.resume()

    # ------------------------------------------------------------ the load

    def _channel(self) -> grpc.aio.Channel:
        return grpc.aio.insecure_channel(f"127.0.0.1:{self._port.number}", options=DIAL)

    async def _produce(self) -> None:
        async with self._channel() as channel:
            client = Client(channel)
            while not self._is_over:
                if len(self._acknowledged - self._completed) > BACKLOG_MAX:
                    await asyncio.sleep(0.5)
                    # The consumer may have missed some acknowledgements.
                    self._completed = await self._completed_ids()
                    continue
                calls = [
                    client.duck(duck.EnqueueJobRequest(job_type="mail", payload="1", max_retries=3))
                    for _ in range(8)
                ]
                accepted = 0
                for answer in await asyncio.gather(*calls, return_exceptions=True):
                    if isinstance(answer, duck.EnqueueJobResponse) and answer.success:
                        self._acknowledged.add(answer.job_id)
                        accepted += 1
                self._refused += len(calls) - accepted
                # Leave the CPU to a starting broker.
                await asyncio.sleep(0.02 if accepted else 0.2)

    async def _consume(self) -> None:
        async with self._channel() as channel:
            client = Client(channel)
            async with asyncio.TaskGroup() as jobs:
                hands = asyncio.Semaphore(HANDS)
                while True:
                    stream = client.consume("mail")
                    with suppress(grpc.aio.AioRpcError):
                        while (message := await stream.read()) is not grpc.aio.EOF:
                            await hands.acquire()
                            jobs.create_task(self._complete(client, message.job.id)).add_done_callback(
                                lambda _: hands.release()
                            )
                    await asyncio.sleep(0.1)

    async def _complete(self, client: Client, job_id: str) -> None:
        """Retry a completion until it is acknowledged, then repeat it as a client with a lost reply would."""
        for _ in range(TRIES_MAX):
            if await self._says_done(client, job_id):
                break
            await asyncio.sleep(RETRY_S)
        await self._says_done(client, job_id)

    async def _says_done(self, client: Client, job_id: str) -> bool:
        with suppress(grpc.aio.AioRpcError):
            if (await client.duck(duck.CompleteJobRequest(job_id=job_id))).success:
                self._completed.add(job_id)
                return True
        return False

    # ------------------------------------------------------------ the record

    async def _drained(self, consumer: asyncio.Task[None]) -> None:
        """Wait until all jobs have finished or progress stops."""
        left, looks = -1, 0
        while looks < STILL_LOOKS:
            looks += 1
            rows = await self._sql(WAITING)
            if rows[0]["n"] != left:
                left, looks = rows[0]["n"], 0
            if not left:
                return
            if consumer.done():
                consumer.result()  # raise the consumer's error
            await asyncio.sleep(LOOK_S)

    async def _completed_ids(self) -> set[str]:
        return {str(row["id"]) for row in await self._sql("SELECT id FROM jobs WHERE status = 'completed'")}

    async def _verdict(self, rounds: int) -> Verdict:
        status = {
            str(row["id"]): row["status"].lower() for row in await self._sql("SELECT id, status FROM jobs")
        }
        audited = Counter(str(row["id"]) for row in await self._sql("SELECT id FROM audit"))
        found = Counter(status.get(job_id, "") for job_id in self._acknowledged)
        left = found["queued"] + found["running"]
        lost = len(self._acknowledged) - found["completed"] - left
        twice = sum(count > 1 for count in audited.values())
        return Verdict(rounds, len(self._acknowledged), self._refused, lost, left, twice)

    async def _sql(self, statement: str) -> list[asyncpg.Record]:
        while True:
            try:
                connection = await asyncpg.connect(self._postgres.url, timeout=CALL_S)
                try:
                    if statement is AUDIT:
                        await connection.execute(statement)
                        return []
                    return list(await connection.fetch(statement))
                finally:
                    await connection.close()
            except UNAVAILABLE_ERRORS:
                await asyncio.sleep(0.2)
