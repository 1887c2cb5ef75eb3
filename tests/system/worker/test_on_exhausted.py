"""A release that crashes below a wait refunds nothing, on this cluster version and on the one before."""

from contextlib import ExitStack

from lab.processes import TCP_ONLY, broker_address
from tests.support.brokers import start_broker
from tests.support.waiting import wait_until
from tests.system.worker.conftest import Project

JOBS = """
    @app.task(queue=QUEUE)
    def refund():
        open("refunded", "w").close()

    @app.task(name="jobs.order", kind="process", on_exhausted="park")
    def order():
        ctx = current()
        ctx.compensate("refund", refund.si())
        ctx.sleep("pause", "1ms")
        return "shipped" if os.path.exists("fixed") else os._exit(1)
"""


def test_a_task_that_crashes_is_parked(tmp_path):
    with ExitStack() as stack:
        broker = stack.enter_context(start_broker(tmp_path / "broker", *TCP_ONLY))
        project = Project(tmp_path, broker_address(broker), stack)
        project.write(JOBS)
        task_id = project.send("order")
        project.start("--concurrency", "1")
        wait_until(
            lambda: (
                "parked: it crashed or lost its worker 3 times"
                in project.client.get_task(task_id).state_reason
            )
        )

        (tmp_path / "fixed").touch()
        project.client.retry_task(task_id)

        assert project.result(task_id) == "shipped"
        assert not (tmp_path / "refunded").exists()
