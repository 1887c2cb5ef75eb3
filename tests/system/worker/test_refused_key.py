"""A broker's refusal of the worker's own key requeues a task, without using a retry."""

import signal
from contextlib import ExitStack

import pytest

from lab.processes import TCP_ONLY, broker_address
from tests.support.brokers import start_broker, write_admin_keys
from tests.support.waiting import wait_until
from tests.system.worker.conftest import Project

JOBS = """
    import pathlib, threading
    from tq import Client

    def pause():
        pathlib.Path(current().task_id).touch()
        while not pathlib.Path("refused").exists():
            threading.Event().wait(0.01)

    @app.task(queue=QUEUE)
    def child(): ...

    @app.task
    def first_step():
        current().step("charge", pause)

    @app.task
    async def first_call():
        await asyncio.to_thread(pause)
        await current().acall("child", child.s())

    @app.task
    def first_wait():
        pause()
        current().sleep("nap", 0.01)

    @app.task(retry_on=KeyError)
    def plain_send():
        pause()
        child.send()

    @app.task
    def own_client():
        Client(os.environ["ADDRESS"], api_key="wrong").stats()
"""
TASKS = ("first_step", "first_call", "first_wait", "plain_send")


@pytest.mark.parametrize("kind", ["thread", "process"])
def test_tasks_outlast_a_change_of_keys(tmp_path, kind):
    write_admin_keys(config := tmp_path / "broker.yaml", "operator", "worker")
    with (
        start_broker(tmp_path / "broker", *TCP_ONLY, "--config", str(config)) as broker,
        ExitStack() as stack,
    ):
        project = Project(tmp_path, address := broker_address(broker), stack)
        project.connect(address, api_key="operator")
        project.write(JOBS)
        worker = project.start("--api-key", "worker", "--kind", kind, env={"ADDRESS": address})
        assert project.finished(project.send("own_client")).error.startswith("tq.errors.AuthenticationFailed")
        task_ids = [project.send(name) for name in TASKS]
        wait_until(lambda: all((tmp_path / each).exists() for each in task_ids), what=worker.log_tail)

        write_admin_keys(config, "operator")
        broker.send(signal.SIGHUP)
        broker.wait_for_event("reloaded")
        (tmp_path / "refused").touch()
        wait_until(
            lambda: all(project.client.get_task(each).attempts for each in task_ids), what=worker.log_tail
        )
        write_admin_keys(config, "operator", "worker")
        broker.send(signal.SIGHUP)

        assert [project.finished(each).error for each in task_ids] == [""] * len(TASKS)
