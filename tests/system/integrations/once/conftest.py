"""Each database server starts when a test first needs it, and serves the whole package."""

from contextlib import ExitStack
from functools import cache

import pytest
from sqlalchemy import make_url

from lab.servers import MariaDbServer, PostgresServer
from tests.system.integrations.once.databases import CommitCutter, reset
from tests.system.integrations.once.sqlalchemy_shop import Shop
from tq import App, Encryption

pytest.register_assert_rewrite(
    "tests.system.integrations.once.contract", "tests.system.integrations.once.scenarios"
)


@pytest.fixture(scope="package")
def start_server():
    with ExitStack() as stack:
        yield cache(
            lambda name: stack.enter_context(
                MariaDbServer() if name == "mysql" else PostgresServer(fsync=False)
            )
        )


@pytest.fixture
def url(database, start_server, tmp_path):
    return make_url(f"sqlite:///{tmp_path}/shop.db" if database == "sqlite" else start_server(database).url)


@pytest.fixture
def options():
    return {}


@pytest.fixture
def proxy(url):
    with CommitCutter(url).running() as proxy:
        yield proxy


@pytest.fixture
def shop(tq_app, url, proxy, options):
    reset(url)
    shop = Shop(App(encryption=Encryption({"k1": bytes(32)})), proxy.url, **options)
    shop.migrate()
    yield shop
    shop.engine.dispose()
