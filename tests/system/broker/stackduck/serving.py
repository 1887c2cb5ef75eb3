"""In-process brokers on real servers, and direct clients for inspecting the stores."""

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import asyncpg
import grpc
import redis.asyncio as aioredis

from lab.processes import program
from lab.servers import PostgresServer, RedisServer
from tests.integration.broker.api.grpc.serving import Client
from tests.support.waiting import async_wait_until
from tests.system.broker.stackduck.pace import PACE
from tq.broker.admission.limits import Admission, Limits
from tq.broker.api.grpc.server import GrpcServer
from tq.broker.auth.permissions import OpenAccess, Permission, principal
from tq.broker.events import EventBus
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Caller, NullPeer, Service
from tq.broker.stackduck.backend.backend import Settings, StackDuckBackend
from tq.broker.stackduck.backend.intervals import Intervals
from tq.broker.stackduck.grpc.dead_letters import DeadLetters
from tq.broker.stackduck.grpc.servicer import StackDuck
from tq.clock import Clock, SystemClock
from tq.messages import Reply, Request
from tq.model.ids import new_id
from tq.proto import stackduck_pb2 as duck

GRACE_MS = 120_000
"""Longer than any test, so that a slow machine makes no worker count as lost."""
SHORT_GRACE_MS = 300
"""For a test that waits until a broker gives up on a worker."""
DATABASE = "deployment"


class Servers(NamedTuple):
    redis: RedisServer
    postgres: PostgresServer


@dataclass
class Broker:
    """A broker with its backend, its StackDuck gRPC server and a client."""

    backend: StackDuckBackend
    service: Service
    server: GrpcServer
    channel: grpc.aio.Channel
    defects: list[object]

    @property
    def client(self) -> Client:
        return Client(self.channel)

    async def ask(self, request: Request, caller: Caller | None = None) -> Reply:
        """Send a request to the service."""
        return await self.service.call(
            caller or Caller(NullPeer(), principal("tests", (Permission.ADMIN,))), request
        )

    async def enqueue(self, **fields: Any) -> str:
        answer = await self.client.duck(
            duck.EnqueueJobRequest(**{"job_type": "mail", "payload": "{}"} | fields)
        )
        assert answer.success, answer
        return str(answer.job_id)

    async def dequeue(self, job_type: str = "mail") -> duck.GrpcJob | None:
        answer = await self.client.duck(duck.DequeueJobRequest(queue_name=job_type, worker_id="w"))
        assert answer.success, answer
        return answer.job if answer.HasField("job") else None

    async def dequeued(self, job_type: str = "mail") -> duck.GrpcJob:
        """The next job, as soon as there is one."""
        found: list[duck.GrpcJob] = []

        async def probe() -> bool:
            job = await self.dequeue(job_type)
            if job is not None:
                found.append(job)
            return bool(found)

        await async_wait_until(probe)
        return found[0]

    async def complete(self, job_id: str) -> bool:
        return bool((await self.client.duck(duck.CompleteJobRequest(job_id=job_id))).success)

    async def fail(self, job_id: str, text: str = "boom") -> bool:
        answer = await self.client.duck(duck.FailJobRequest(job_id=job_id, error_message=text))
        return bool(answer.success)

    async def retry(self, job_id: str, text: str = "again") -> bool:
        answer = await self.client.duck(duck.RetryJobRequest(job_id=job_id, error_message=text))
        return bool(answer.success)

    async def stop(self) -> None:
        """As at a SIGTERM."""
        await self.channel.close()
        self.server.stop_accepting()
        await self.backend.stop()
        await self.server.close(0)


@dataclass
class Deployment:
    """Direct access to an initially empty deployment. The URLs are those given to brokers."""

    servers: Servers
    redis_url: str | None
    database_url: str
    redis: Any
    brokers: list[Broker] = field(default_factory=list)

    async def broker(
        self,
        intervals: Intervals = PACE,
        clock: Clock | None = None,
        *,
        has_strict_retries: bool = False,
        grace_ms: int = GRACE_MS,
    ) -> Broker:
        defects: list[object] = []
        event_bus = EventBus()
        settings = Settings(self.redis_url, self.database_url, grace_ms=grace_ms, intervals=intervals)
        backend = StackDuckBackend(settings, clock or SystemClock(), event_bus, defects.append, new_id=new_id)
        admission, counters = Admission(Limits()), RequestCounters()
        service = Service(backend, OpenAccess(), admission, counters, defects.append, event_bus=event_bus)
        additions = (partial(StackDuck, has_strict_retries=has_strict_retries), DeadLetters)
        server = GrpcServer(service, admission, counters, additions=additions)
        host, port = await server.open("127.0.0.1", 0, None)
        options = [("grpc.use_local_subchannel_pool", 1)]
        channel = grpc.aio.insecure_channel(f"{host}:{port}", options=options)
        made = Broker(backend, service, server, channel, defects)
        self.brokers.append(made)  # first, so that a failed start is cleaned up too
        await backend.start()
        return made

    async def row(self, job_id: str) -> dict[str, Any]:
        """A row, as any client of PostgreSQL sees it."""
        connection = await asyncpg.connect(self.database_url)
        try:
            found = await connection.fetchrow("SELECT * FROM jobs WHERE id = $1", job_id)
            assert found is not None, "there is no such row"
            return dict(found)
        finally:
            await connection.close()

    async def sql(self, statement: str, *values: object) -> list[Any]:
        connection = await asyncpg.connect(self.database_url)
        try:
            return list(await connection.fetch(statement, *values))
        finally:
            await connection.close()

    async def status(self, job_id: str) -> str:
        return str((await self.row(job_id))["status"])

    async def queue(self, job_type: str = "mail") -> list[tuple[str, float]]:
        found = await self.redis.zrange(f"Stackduck:queue:{job_type}", 0, -1, withscores=True)
        return [(member.decode(errors="replace"), score) for member, score in found]

    async def running(self) -> list[tuple[str, float]]:
        found = await self.redis.zrange("Stackduck:running", 0, -1, withscores=True)
        return [(member.decode(errors="replace"), score) for member, score in found]


async def empty_database(postgres: PostgresServer) -> str:
    """Reset the tests' database and return its URL. Creating one per test costs hundreds of files each."""
    admin = await asyncpg.connect(postgres.url)
    if not await admin.fetchval("SELECT true FROM pg_database WHERE datname = $1", DATABASE):
        await admin.execute(f"CREATE DATABASE {DATABASE}")
    await admin.execute(f"ALTER DATABASE {DATABASE} RESET ALL")
    await admin.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = $1", DATABASE)
    await admin.close()
    url = f"{postgres.url.rpartition('/')[0]}/{DATABASE}"
    owner = await asyncpg.connect(url)
    await owner.execute(
        "DROP SCHEMA IF EXISTS public CASCADE; CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO PUBLIC"
    )
    await owner.close()
    return url


@asynccontextmanager
async def deployed(servers: Servers, *, with_redis: bool = True) -> AsyncIterator[Deployment]:
    """Provide an empty deployment, and fail if a broker hit an internal error."""
    database_url = await empty_database(servers.postgres)
    client = aioredis.Redis.from_url(servers.redis.url, protocol=2)
    await client.flushall()
    redis_url = servers.redis.url if with_redis else None
    deployment = Deployment(servers, redis_url, database_url, client)
    try:
        yield deployment
    finally:
        for each in deployment.brokers:
            await each.stop()
        await client.aclose()
    for each in deployment.brokers:
        assert each.defects == [], each.defects


@asynccontextmanager
async def upgraded(deployment: Deployment, *, has_new_tables: bool = False) -> AsyncIterator[Broker]:
    """Provide a broker whose users have only the rights that tq 0.4.0 needed after its first start."""
    await (await deployment.broker()).stop()
    if not has_new_tables:
        await deployment.sql("DROP TABLE IF EXISTS tq_assignments, tq_limits")
    await deployment.sql("CREATE ROLE upgraded LOGIN")
    await deployment.sql("GRANT SELECT, INSERT, UPDATE, DELETE ON jobs, tq_results TO upgraded")
    await deployment.sql("GRANT SELECT ON _sqlx_migrations TO upgraded")
    rights = ("+@all", "~Stackduck:*", "~tq:stackduck:*", "&tq:stackduck:*")
    await deployment.redis.execute_command("ACL", "SETUSER", "upgraded", "reset", "on", ">pw", *rights)
    restricted = replace(
        deployment,
        redis_url=deployment.servers.redis.url.replace("://", "://upgraded:pw@"),
        database_url=deployment.database_url.replace("//tq@", "//upgraded@"),
    )
    try:
        yield await restricted.broker()
    finally:
        await deployment.brokers[-1].stop()
        await deployment.sql("DROP OWNED BY upgraded")
        await deployment.sql("DROP ROLE upgraded")


async def admin(deployment: Deployment, address: str, *arguments: str, code: int = 0) -> Any:
    stores = ("--redis-url", deployment.servers.redis.url, "--database-url", deployment.database_url)
    stores = stores if arguments[0] == "stackduck" else ()
    command = [program("tq-admin"), "--broker-addr", address, "--format", "json", *arguments, *stores]
    done = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, timeout=PROGRAMS_S, check=False
    )
    assert done.returncode == code, done
    return json.loads(done.stdout)


PROGRAMS_S = 280.0
"""Several programs start one after the other."""
