"""A running worker of the last release starts its next child process from files that have been upgraded."""

from lab.processes import TCP_ONLY, Process, broker_address
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.release import LAST_RELEASE, extract_release
from tests.support.waiting import DEADLINE_S
from tq import Client
from tq.version import VERSION

JOBS = """
import os
from tq import App
from tq.version import VERSION

app = App()

@app.task(name="version", kind="process")
def version(wanted):
    if VERSION != wanted:
        os._exit(1)  # so that the worker starts another child
"""


def test_the_new_child_runs_the_old_workers_task(tmp_path):
    release = extract_release(tmp_path / "installed", LAST_RELEASE)
    (release.path / "jobs.py").write_text(JOBS)
    with start_broker(tmp_path, *TCP_ONLY) as broker, Client(address := broker_address(broker)) as client:

        def run_on(version):
            task_id = client.submit_task("version", f'{{"wanted": "{version}"}}'.encode())
            client.wait_for_result(task_id, DEADLINE_S)

        command = (
            *release.command("tq.worker.main"),
            "jobs:app",
            "--broker-addr",
            address,
            "--concurrency=1",
        )
        with Process(command, log_path=tmp_path / "worker.log", directory=release.path):
            run_on(LAST_RELEASE)
            (release.path / "tq").unlink()
            (release.path / "tq").symlink_to(ROOT / "tq")

            run_on(VERSION)
