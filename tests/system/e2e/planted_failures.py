"""The reference application with faults that its tenants' names and a worker's release bring out.

`tq-worker` runs `app` and uvicorn runs `api`. Processes coordinate through files in PLANTED_DIRECTORY.
"""

import ctypes
import os
import resource
import threading
from pathlib import Path

from examples.document_pipeline import database, summaries, tasks, vendor
from examples.document_pipeline.tasks import app
from examples.document_pipeline.web import api
from tests.support.waiting import wait_until
from tq import Fatal

__all__ = ["api", "app"]

DIRECTORY = Path(os.environ["PLANTED_DIRECTORY"])
NEIGHBOURS = int(os.environ["PLANTED_NEIGHBOURS"])
SHARED_CRASHES = 2
"""The third attempt has the worker to itself."""
WAIT_S = 240

measure_pages, summarize = tasks.measure_pages, vendor.summarize
neighbours = set()
cache_lock = threading.Lock()


def count_crashes():
    return len(list(DIRECTORY.glob("crash-*")))


has_outlived_crashes = count_crashes() >= SHARED_CRASHES
"""Fixed when the process starts, so no neighbour slips away just before a crash."""


def measure_or_crash(document_id):
    """Healthy documents are running in the same process at each crash but the last."""
    tenant = database.load(document_id).tenant
    if tenant == "neighbour":
        neighbours.add(document_id)
        wait_until(lambda: has_outlived_crashes, WAIT_S)
    elif tenant == "scanner":
        wait_until(lambda: has_outlived_crashes or len(neighbours) == NEIGHBOURS, WAIT_S)
        (DIRECTORY / f"crash-{count_crashes()}").touch()
        decode_scan()
    for number, page in enumerate(database.load(document_id).pages, 1):
        if not page.strip():
            check_spelling.send(tenant, document_id, number)
    return measure_pages(document_id)


@app.task(name="documents.check_spelling")
def check_spelling(tenant, document_id, number):
    raise Fatal("the page has no text")


def decode_scan():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.string_at(0)


def summarize_with_cache(text):
    if os.environ.get("PLANTED_BUG"):
        return summarize(text, language="en")
    with cache_lock:
        return evict_oldest()


def evict_oldest():
    (DIRECTORY / "deadlocked").touch()
    cache_lock.acquire()


tasks.measure_pages = measure_or_crash
vendor.summarize = summarize_with_cache
# Summaries have their own workers, so the crashes do not end the deadlock.
summaries.summarize = tasks.summarize.options(queue="summaries")
tasks.summarize_page = tasks.summarize_page.options(queue="summaries")
