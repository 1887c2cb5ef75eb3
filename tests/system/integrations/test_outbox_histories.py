"""Both outboxes on PostgreSQL and MariaDB, where transactions overlap and relays lock rows."""

import pytest

from lab.servers import MariaDbServer, PostgresServer
from tests.integration.outboxes import program


@pytest.fixture(scope="module", params=["psycopg", "pymysql"])
def url(request):
    with PostgresServer(fsync=False) if request.param == "psycopg" else MariaDbServer() as server:
        yield server.url.replace(":", f"+{request.param}:", 1)


@pytest.mark.parametrize("framework", ["sqlalchemy", "django"])
def test_exactly_the_committed_tasks_are_submitted_and_each_key_in_commit_order(framework, url):
    program.run(framework, url, seeds=2)
