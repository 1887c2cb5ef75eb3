"""The two tasks of each program. They work on a table `items (label)` in the database at DATABASE_URL."""

import os
import sqlite3
import threading
import time
from pathlib import Path

from tq import current
from tq.worker.executors.base import INTERRUPT_AFTER_S

URL = os.environ["DATABASE_URL"]
SLOTS = int(os.environ["TQ_CONCURRENCY"])

all_slots = threading.Barrier(SLOTS, timeout=60)
local = threading.local()


def import_rows(execute, marker, time_out):
    """Write and read in one transaction until stopped. The file `marker` shows that a row is written."""
    use_cache()
    execute("INSERT INTO items VALUES ('partial')")
    Path(marker).touch()
    if time_out:
        current().extend(0.05)
    while not current().cancelled:
        time.sleep(0.01)
    time.sleep(0.8 * INTERRUPT_AFTER_S)  # to save CPU time, it is busy only when Stopped is due
    while True:
        execute("INSERT INTO items VALUES ('partial')")
        for _ in execute("SELECT label FROM items LIMIT 5"):
            sum(range(1_000))


def add_row(execute):
    """Write a row once every slot runs this task. Returns how many tasks this thread's cache has seen."""
    all_slots.wait()
    execute("INSERT INTO items VALUES ('whole')")
    return use_cache()


def use_cache():
    if not hasattr(local, "cache"):
        local.cache = sqlite3.connect(":memory:")
        local.cache.execute("CREATE TABLE uses (n)")
    return local.cache.execute("INSERT INTO uses VALUES (1)").lastrowid


def add_session_tasks(task, get_session):
    """Define the tasks for a SQLAlchemy session that outlives them. `task` is the framework's decorator."""

    def execute(statement):
        from sqlalchemy import text

        return get_session().execute(text(statement))

    @task(name="stopped")
    def stopped(marker, time_out):
        try:
            import_rows(execute, marker, time_out)
        except Exception:
            get_session().rollback()
            raise

    @task(name="later")
    def later():
        uses = add_row(execute)
        get_session().commit()
        return uses
