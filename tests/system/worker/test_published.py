"""Published values in a child process, through a backup, and on a cluster that does not have them yet."""

from contextlib import closing

from lab.processes import TCP_ONLY, broker_address
from tests.support.admin import Admin
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S
from tq import App

JOBS = """
    import os

    @app.task(kind="process")
    def crashing():
        ctx = current()
        ctx.publish("stage", "new")
        ctx.step("check", ctx.publish, "stage", "checked")
        ctx.publish("attempt", ctx.attempt)
        if ctx.attempt == 1:
            app.handle(ctx.task_id).read("attempt", None)  # only the background thread can store it
            os._exit(1)
"""


def test_values_outlive_a_crash_of_the_child_and_are_in_a_backup(project, address, tmp_path_factory):
    project.write(JOBS)
    project.start("--concurrency", "1")
    home, admin = tmp_path_factory.mktemp("restored"), Admin(address)
    with closing(App(address)) as app:
        handle = app.handle(project.send("crashing"))
        handle.result(DEADLINE_S)

    admin.document("backup", str(home / "backup"))
    admin.document("restore", str(home / "backup"), "--data-dir", str(home / "data"))
    admin.document("verify", str(home / "backup"))
    with start_broker(home, *TCP_ONLY) as broker, closing(App(broker_address(broker))) as app:
        assert [app.handle(handle.id).read(name) for name in ("stage", "attempt")] == ["checked", 2]
