"""Unix sockets and TLS in the store URLs."""

import os
from urllib.parse import quote

import pytest
import trustme

from lab.servers import PostgresServer, RedisServer
from tests.system.broker.stackduck.serving import deployed
from tq.broker.stackduck.stores.availability import StoreStatus, StoreUnavailable
from tq.broker.stackduck.stores.postgres_connection import PostgresConnection
from tq.clock import SystemClock
from tq.config import load_broker
from tq.messages import GetHealth

CA = trustme.CA()
HANDSHAKE = ("NULL", "auth", "client|setinfo")
"""The last commands of a connection that has yet to select its database."""


class SocketRedis(RedisServer):
    def _command(self):
        return (*super()._command(), "--unixsocket", str(self.directory / "redis.sock"))


class TlsPostgres(PostgresServer):
    """Its certificate is for 127.0.0.1, and not for localhost."""

    def _command(self):
        command, pem = super()._command(), self.directory / "server.pem"
        CA.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
        owner = self.directory.stat()
        pem.chmod(0o600)
        os.chown(pem, owner.st_uid, owner.st_gid)
        return (*command, "-c", "ssl=on", "-c", f"ssl_cert_file={pem}", "-c", f"ssl_key_file={pem}")


@pytest.fixture(scope="module")
def tls_postgres():
    with TlsPostgres(fsync=False) as server:
        yield server


@pytest.fixture
def system_cas(tmp_path, monkeypatch):
    """The system's CA bundle, which holds the test CA."""
    bundle = tmp_path / "bundle.pem"
    CA.cert_pem.write_to_path(bundle)
    monkeypatch.setenv("SSL_CERT_FILE", str(bundle))
    monkeypatch.setenv("HOME", str(tmp_path))
    return bundle


async def is_encrypted(url):
    connection = PostgresConnection(url, StoreStatus("PostgreSQL", SystemClock()))
    statement = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
    try:
        return await connection.run(lambda c: c.fetchval(statement), is_probe=True)
    finally:
        await connection.close()


@pytest.mark.parametrize("query", ["sslmode=verify-full", "ssl-mode=verify-ca", "sslrootcert=system"])
async def test_system_cas_are_trusted_and_no_others(tls_postgres, system_cas, query):
    assert await is_encrypted(f"{tls_postgres.url}?{query}")
    trustme.CA().cert_pem.write_to_path(system_cas)
    with pytest.raises(StoreUnavailable, match="certificate verify failed"):
        await is_encrypted(f"{tls_postgres.url}?{query}")


async def test_system_cas_require_the_right_host_name(tls_postgres, system_cas):
    with pytest.raises(StoreUnavailable, match="not valid for 'localhost'"):
        await is_encrypted(tls_postgres.url.replace("127.0.0.1", "localhost") + "?sslrootcert=system")


async def test_own_root_certificate_replaces_the_system_cas(tls_postgres, system_cas, tmp_path):
    (tmp_path / ".postgresql").mkdir()
    trustme.CA().cert_pem.write_to_path(tmp_path / ".postgresql" / "root.crt")
    with pytest.raises(StoreUnavailable, match="certificate verify failed"):
        await is_encrypted(f"{tls_postgres.url}?sslmode=verify-full")


async def test_missing_certificate_file_is_named(tls_postgres):
    with pytest.raises(StoreUnavailable, match="cannot open sslrootcert /missing/ca.pem"):
        await is_encrypted(f"{tls_postgres.url}?sslmode=verify-full&sslrootcert=/missing/ca.pem")


@pytest.mark.parametrize(
    ("redis_form", "postgres_form"),
    [
        ("unix://{socket}?db=2", "postgres:///{name}?host={directory}&port={port}&user=tq"),
        ("redis+unix://{socket}?db=2&user=duck&pass=p@ss", "postgres://tq@{escaped}:{port}/{name}"),
    ],
)
async def test_both_stores_are_reached_through_unix_sockets(servers, redis_form, postgres_form):
    with SocketRedis(fsync="no") as redis:
        async with deployed(servers._replace(redis=redis)) as deployment:
            await deployment.redis.execute_command(
                "ACL", "SETUSER", "duck", "on", ">p@ss", "~*", "&*", "+@all"
            )
            directory, name = str(servers.postgres.directory), deployment.database_url.rpartition("/")[2]
            env = {
                "TQ_BACKEND": "stackduck",
                "SERVER_ADDR": "127.0.0.1:0",
                "REDIS_URL": redis_form.format(socket=redis.directory / "redis.sock"),
                "DATABASE_URL": postgres_form.format(
                    name=name, directory=directory, escaped=quote(directory, ""), port=servers.postgres.port
                ),
            }
            deployment.redis_url, deployment.database_url = load_broker(None, env).backend.stores
            broker = await deployment.broker()
            assert (await broker.ask(GetHealth())).problems == ()
            assert await broker.enqueue() == (await broker.dequeued()).id
            clients = {
                (each["db"], each["user"])
                for each in await deployment.redis.client_list()
                if "U" in each["flags"] and each["cmd"] not in HANDSHAKE
            }
            assert clients == {("2", "duck" if "user=" in redis_form else "default")}
