"""Offloading in real processes: a worker's executors, and forks."""

import os
import subprocess
import sys
from contextlib import closing
from functools import partial
from threading import Event

from lab.processes import start_worker
from tests.support.faulty_store import FaultyStore
from tests.support.waiting import DEADLINE_S, wait_until
from tq import App, Offload

WORKER = """
import os, tq

app = tq.App(offload=tq.Offload(os.environ["OBJECTS"], above="1KiB"))

def double(value):
    return tq.current().step("double", lambda: value * 2)

async def adouble(value):
    return await tq.current().astep("double", lambda: value * 2)

app.task(name="thread")(double)
app.task(name="async")(adouble)
app.task(name="process", kind="process")(double)
app.batch(name="batch", kind="process", wait="1ms")(lambda items: [each * 2 for each in items])
"""

FORKS = """
import os, sys, tq

tq.App().task(name="plain")(lambda value: value).prepare(bytes(2000)).task
assert "obstore" not in sys.modules
task = tq.App(sys.argv[2], offload=tq.Offload(sys.argv[1], above="1KiB")).task(name="f")(lambda value: value)
task.definition.offload._store.location()  # as the check of several Apps does

def write():
    try:
        print(len(task.prepare(bytes(2000)).task.payload) < 100, flush=True)
    except tq.OffloadFailed as error:
        print(error, flush=True)

def in_child():
    if not os.fork():
        write()
        os._exit(0)
    os.wait()

in_child(), write(), in_child()
"""


def test_every_executor_reads_and_writes_objects(tq_broker, tmp_path):
    (tmp_path / "large.py").write_text(WORKER)
    url, value, names = (
        (tmp_path / "objects").as_uri(),
        os.urandom(2000),
        ("thread", "async", "process", "batch"),
    )
    with (
        closing(App(tq_broker.address, offload=Offload(url, above="1KiB"))) as app,
        start_worker(tmp_path, tq_broker.address, "large:app", python_path=tmp_path, env={"OBJECTS": url}),
    ):
        handles = [app.task(name=name)(lambda value: value).send(value) for name in names]
        assert [each.result(DEADLINE_S) for each in handles] == [value * 2] * 4
    assert len(list((tmp_path / "objects").glob("[!.]*"))) == 2


def test_a_slow_or_refusing_store_uses_no_time_or_retry_and_frees_the_slot(tq_broker, tmp_path):
    (tmp_path / "large.py").write_text(WORKER)
    with (
        FaultyStore() as s3,
        closing(App(tq_broker.address, offload=Offload(s3.open(), above="1KiB"))) as app,
        start_worker(
            *(tmp_path, tq_broker.address, "large:app", "--concurrency", "3"),
            python_path=tmp_path,
            env={"OBJECTS": "s3://bucket/tq", **s3.client_env},
        ),
    ):
        declare = partial(app.task, max_retries=0, timeout="2s")
        tasks = [declare(name=name)(lambda value: value) for name in ("thread", "async", "process")]
        s3.refusals["GET"], never = 403, Event()
        handles = [task.send(os.urandom(2000)) for task in tasks]
        for handle in handles:
            wait_until(lambda handle=handle: "s3://bucket/tq refuses access" in handle.info().state_reason)
        assert [task.send("small").result(DEADLINE_S) for task in tasks] == ["smallsmall"] * 3

        s3.gate = lambda method: never.wait(3 * (method == "GET"))
        s3.refusals.clear()
        tq_broker.advance("1s")
        wait_until(lambda: all(each.info().ended_at for each in handles))
        assert [(each.status(), len(each.info().attempts)) for each in handles] == [("completed", 1)] * 3


def test_a_fork_works_before_the_first_transfer_and_fails_clearly_after_it(tq_broker, tmp_path):
    command = [sys.executable, "-c", FORKS, tmp_path.as_uri(), tq_broker.address]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=True)

    preloaded, parent, late = ran.stdout.splitlines()
    assert (preloaded, parent) == ("True", "True")
    assert "forked after a transfer" in late
