import msgpack
import psutil

from tests.support.waiting import wait_until
from tq import Task


def send_items(project, name, items):
    tasks = [
        Task(f"jobs.{name}", msgpack.packb([[each], {}]), queue=project.queue, max_retries=0)
        for each in items
    ]
    return project.client.submit_tasks(tasks)


def test_only_the_item_that_kills_its_process_is_blamed(project):
    project.write("""
        @app.batch(size=4, wait=0.05, split=True, kind="process")
        def parse(items):
            if "poison" in items:
                os._exit(9)
            return [each.lower() for each in items]

        @app.batch(size=3, wait="1h", kind="process")
        async def render(sizes):
            return [bytes(size) for size in sizes]
    """)
    *innocent, poison = send_items(project, "parse", ["a", "b", "c", "poison"])
    project.start("--concurrency", "1")
    assert [project.result(each) for each in innocent] == ["a", "b", "c"]
    assert "crashed or lost its worker 3 times" in project.finished(poison).state_reason
    good, bad = send_items(project, "parse", ["D", None])
    assert project.result(good) == "d"
    assert "AttributeError" in project.finished(bad).error
    # Together these results exceed the largest message between processes.
    assert [len(project.result(each)) for each in send_items(project, "render", [6_000_000] * 3)] == [
        6_000_000
    ] * 3


def test_a_worker_that_dies_during_a_batch_loses_no_item(impatient_project):
    project = impatient_project
    project.write("""
        @app.batch(size=50, wait=0.2)
        async def write(numbers):
            if not os.path.exists("started"):
                open("started", "w").close()
                await asyncio.Event().wait()
            return numbers
    """)
    task_ids = send_items(project, "write", range(70))
    first = project.start("--concurrency", "1", "--heartbeat-interval", "1")
    wait_until((project.directory / "started").exists)
    first.kill()
    project.start()
    assert [project.result(each) for each in task_ids] == list(range(70))


def test_a_batch_that_holds_the_gil_keeps_its_leases(project):
    project.write("""
        import ctypes

        @app.task
        def ping():
            return "pong"

        @app.batch(size=2, wait="1h")
        def hold(items):
            ctypes.PyDLL(None).sleep(6)
            return [current().attempt] * 2
    """)
    worker = psutil.Process(project.start("--heartbeat-interval", "2").pid)
    # The lease keeper first sleeps once it has finished its imports.
    wait_until(lambda: [each.status() for each in worker.children()] == [psutil.STATUS_SLEEPING])
    assert [project.result(each) for each in send_items(project, "hold", "ab")] == [1, 1]
    assert project.result(project.send("ping")) == "pong"
