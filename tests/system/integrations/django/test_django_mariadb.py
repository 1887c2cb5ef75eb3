"""The outbox on MariaDB, whose locks differ from PostgreSQL's. Django runs in child processes."""

import json
import uuid
from contextlib import closing

import pymysql
import pytest

from lab.servers import MariaDbServer
from tests.support.waiting import wait_until

PRELUDE = """
import os, sys, threading
from django.core.management import call_command
from django.db import connection, transaction
from store.tasks import read
from tq.integrations.django.outbox import relay

def send(count):
    with transaction.atomic():
        for number in range(count):
            read.options(queue=QUEUE).send_on_commit(number)

def elsewhere(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()
"""


class Project:
    def __init__(self, servers, mariadb, isolation_level):
        self.servers, self.port, self.queue = servers, mariadb.port, uuid.uuid4().hex
        options = {"isolation_level": isolation_level, "init_command": "SET innodb_lock_wait_timeout = 1"}
        database = {"ENGINE": "django.db.backends.mysql", "PORT": mariadb.port, "OPTIONS": options}
        self.env = {"STORE_DATABASE_OPTIONS": json.dumps(database)}

    def start(self, script):
        code = f"QUEUE = {self.queue!r}{PRELUDE}{script}"
        return self.servers.manage("shell", "--command", code, env=self.env)

    def run(self, script):
        with self.start(script) as process:
            assert process.wait() == 0, process.log_tail()
            return process.log_tail()

    def connect(self):
        return closing(pymysql.connect(host="127.0.0.1", port=self.port, user="tq", database="tq"))

    def submitted(self):
        return len(self.servers.client.list_tasks(queue=self.queue, limit=1000).tasks)


@pytest.fixture(scope="module")
def mariadb(servers):
    with MariaDbServer() as server:
        Project(servers, server, "read committed").run("call_command('migrate')")
        yield server


@pytest.fixture(params=["read committed", "repeatable read"])
def project(request, servers, mariadb):
    return Project(servers, mariadb, request.param)


def test_producers_and_the_relay_never_wait_for_each_other(project):
    log = project.run("""
submit = relay.Relay._submit

def submit_beside_a_producer(self, rows):
    relay.Relay._submit = submit
    elsewhere(lambda: send(1))
    submit(self, rows)

def commit_and_relay():
    send(5)
    relay.Relay._submit = submit_beside_a_producer
    call_command("tq_relay", "--burst")

with transaction.atomic():
    send(1)
    elsewhere(commit_and_relay)
    transaction.set_rollback(True)
""")

    assert "Tasks submitted: 6" in log and "Lock wait" not in log
    assert project.submitted() == 6


def test_two_relays_share_the_rows_without_a_deadlock(project):
    log = project.run("""
send(600)
relay.BATCH_ROWS_MAX = 250
submit, both, first_batch = relay.Relay._submit, threading.Barrier(2), threading.local()

def submit_together(self, rows):
    if not vars(first_batch):
        first_batch.is_done = True
        both.wait(90)
    submit(self, rows)

relay.Relay._submit = submit_together
other = threading.Thread(target=call_command, args=("tq_relay", "--burst"))
other.start()
call_command("tq_relay", "--burst")
other.join()
""")

    counts = [int(line.split()[-1]) for line in log.splitlines() if line.startswith("Tasks submitted")]
    assert (len(counts), sum(counts), project.submitted()) == (2, 600, 600), log
    assert "retrying" not in log and "Traceback" not in log


def test_a_burst_retries_after_a_lock_timeout(servers, mariadb):
    project = Project(servers, mariadb, "read committed")
    script = """
send(3)
with connection.cursor() as cursor:
    cursor.execute("SET lock_wait_timeout = 1")
print("sent", file=sys.stderr, flush=True)
while not os.path.exists(QUEUE):
    threading.Event().wait(0.01)
call_command("tq_relay", "--burst")
"""
    with project.start(script) as process, project.connect() as other, other.cursor() as cursor:
        wait_until(lambda: "sent" in process.log_tail(), what=process.log_tail)
        cursor.execute("LOCK TABLES tq_outbox_outboxtask WRITE")
        (servers.directory / project.queue).touch()
        wait_until(lambda: "Lock wait timeout" in process.log_tail(), what=process.log_tail)
        cursor.execute("UNLOCK TABLES")

        assert process.wait() == 0, process.log_tail()
    assert project.submitted() == 3
