"""`--concurrency auto` in front of a real PostgreSQL that limits its connections."""

import msgpack
import psycopg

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


def test_it_backs_off_from_postgresqls_connection_limit_and_closes_its_connections(project):
    project.write(JOBS)
    with PostgresServer(fsync=False) as server, psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("CREATE ROLE shop LOGIN CONNECTION LIMIT 10")
        url = server.url.replace("//tq@", "//shop@")
        task = Task("jobs.query", msgpack.packb([[url], {}]), queue=project.queue, max_retries=5)
        task_ids = project.client.submit_tasks([task] * 150)
        worker = project.start("--concurrency", "auto")

        assert worker.wait_for_event("slots_limited", 90)["message"].endswith("threads: more tasks failed")
        tasks = project.client.wait_for_tasks(task_ids, 120)

        assert all(task.succeeded for task in tasks)
        failed = sum(len(project.client.get_task(task_id).attempts) - 1 for task_id in task_ids)
        assert 0 < failed <= 40
        count = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop'"
        wait_until(lambda: admin.execute(count).fetchone()[0] <= 8, every=0.1)
