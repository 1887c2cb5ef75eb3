"""Adaptive slots in front of a real PostgreSQL that limits its connections."""

import msgpack
import psycopg
import pytest

from lab.servers import PostgresServer
from tests.support.waiting import wait_until
from tq import Task

JOBS = """
import threading

local = threading.local()

@app.task
def query(url):
    import psycopg

    # As in Django, each thread keeps its connection.
    if not hasattr(local, "connection"):
        local.connection = psycopg.connect(url, autocommit=True)
    local.connection.execute("SELECT pg_sleep(0.4)")
"""
UNPOOLED = {
    "django": """
import django
from django.conf import settings

database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop", "CONN_MAX_AGE": 60}
settings.configure(DATABASES={"default": {**database, "HOST": "127.0.0.1", "PORT": os.environ["PORT"]}})
django.setup()

@app.task
def query():
    from django.db import connection

    connection.cursor().execute("SELECT pg_sleep(0.02)")
""",
    "sqlalchemy": """
import sqlalchemy

url = f"postgresql+psycopg://shop@127.0.0.1:{os.environ['PORT']}/postgres"
engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)

@app.task
def query():
    with engine.connect() as connection:
        connection.exec_driver_sql("SELECT pg_sleep(0.1)")
""",
}


@pytest.mark.parametrize("library", UNPOOLED)
def test_tasks_without_a_pool_get_eight_threads_unless_the_cap_is_raised(project, library):
    project.write(UNPOOLED[library])
    with PostgresServer(fsync=False) as server, psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("CREATE ROLE shop LOGIN CONNECTION LIMIT 14")
        env = {"PORT": str(admin.info.port)}
        tasks = [Task("jobs.query", msgpack.packb([[], {}]), queue=project.queue, max_retries=0)] * 120
        task_ids = project.client.submit_tasks(tasks)
        with project.start(env=env) as worker:
            assert all(task.succeeded for task in project.client.wait_for_tasks(task_ids, 120))
            assert "8 threads: tasks open database" in worker.wait_for_event("slots_limited")["message"]
            assert all(
                each.capacity <= 8 for each in project.client.workers() if project.queue in each.queues
            )

        worker = project.start("--max-concurrency", "12", env=env)
        assert all(
            task.succeeded
            for task in project.client.wait_for_tasks(project.client.submit_tasks(tasks[:20]), 120)
        )
        assert not any("database" in line.get("message", "") for line in worker.events())


def test_it_backs_off_from_postgresqls_connection_limit_and_closes_its_connections(project):
    project.write(JOBS)
    with PostgresServer(fsync=False) as server, psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("CREATE ROLE shop LOGIN CONNECTION LIMIT 10")
        url = server.url.replace("//tq@", "//shop@")
        task = Task("jobs.query", msgpack.packb([[url], {}]), queue=project.queue, max_retries=5)
        task_ids = project.client.submit_tasks([task] * 150)
        worker = project.start()

        assert worker.wait_for_event("slots_limited", 90)["message"].endswith("threads: more tasks failed")
        tasks = project.client.wait_for_tasks(task_ids, 120)

        assert all(task.succeeded for task in tasks)
        failed = sum(len(project.client.get_task(task_id).attempts) - 1 for task_id in task_ids)
        assert 0 < failed <= 40
        count = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop'"
        wait_until(lambda: admin.execute(count).fetchone()[0] <= 8, every=0.1)
