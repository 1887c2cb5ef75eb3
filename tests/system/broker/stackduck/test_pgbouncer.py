"""The backend behind a real PgBouncer."""

import asyncio
from collections.abc import Sequence

import asyncpg
import pytest

from lab.servers import Server, binary, probe, unprivileged
from tests.system.broker.stackduck.serving import Servers, deployed


class PgBouncer(Server):
    """In transaction mode, all clients of a database share one server connection."""

    name = "pgbouncer"

    def __init__(self, postgres_port: int, mode: str) -> None:
        self._postgres_port, self._mode = postgres_port, mode
        super().__init__()

    @property
    def url(self) -> str:
        return f"postgresql://tq@127.0.0.1:{self.port}"

    def _command(self) -> Sequence[str]:
        config = self.directory / "pgbouncer.ini"
        config.write_text(
            f"[databases]\n* = host=127.0.0.1 port={self._postgres_port} user=tq\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\n"
            f"auth_type = any\npool_mode = {self._mode}\n"
            f"default_pool_size = {1 if self._mode == 'transaction' else 20}\n"
        )
        self.directory.chmod(0o755)
        config.chmod(0o644)
        return (*unprivileged(), binary("pgbouncer"), str(config))

    def _is_ready(self) -> bool:
        return probe(self.port, bytes.fromhex("0000000804d2162f")) == b"N"  # SSLRequest


@pytest.mark.parametrize(
    ("mode", "with_redis"), [("transaction", True), ("session", True), ("transaction", False)]
)
async def test_inserts_are_synchronous_and_nothing_leaks_into_the_pool(
    servers: Servers, mode: str, with_redis: bool
) -> None:
    with PgBouncer(servers.postgres.port, mode) as pool:
        async with deployed(servers, with_redis=with_redis) as deployment:
            direct = deployment.database_url
            pooled = deployment.database_url = f"{pool.url}/{direct.rpartition('/')[2]}"
            broker = await deployment.broker()
            deployment.database_url = direct
            await deployment.sql(
                "ALTER TABLE jobs ADD synced TEXT DEFAULT current_setting('synchronous_commit')"
            )

            async def work() -> None:
                for _ in range(10):
                    await broker.enqueue()
                    assert await broker.complete((await broker.dequeued()).id)

            await asyncio.gather(*(work() for _ in range(4)))

            rows = await deployment.sql("SELECT status, synced, count(*) FROM jobs GROUP BY 1, 2")
            assert list(map(tuple, rows)) == [("completed", "on", 40)]
            other = await asyncpg.connect(pooled, statement_cache_size=0)
            async with other.transaction():
                assert await other.fetchval("SHOW statement_timeout") == "0"
                assert not await other.fetch("SELECT name FROM pg_prepared_statements")
                assert not await other.fetch("SELECT pid FROM pg_locks WHERE locktype = 'advisory'")
            await other.close()
            await broker.stop()
            assert len(await deployment.sql("SELECT FROM tq_assignments")) == 40
