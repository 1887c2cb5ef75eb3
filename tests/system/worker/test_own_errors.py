"""An error in the worker's own loop ends it. One in the application's callbacks or results does not."""

from tests.support.waiting import wait_until

FAILING_ENCODER = """
    from tq.protocol.encoder import Encoder

    encode = Encoder.request

    def request(self, request_id, message):
        if any(len(item.result) > 1_000 for item in getattr(message, "items", ())):
            raise {error}
        return encode(self, request_id, message)

    Encoder.request = request

    @app.task
    def zeros(count):
        return bytes(count)

    @app.task
    async def bad_callback():
        asyncio.get_running_loop().call_soon(lambda: 1 / 0)
        await asyncio.sleep(0.01)
"""


def test_a_result_that_runs_out_of_memory_fails_only_its_task(project):
    project.write(FAILING_ENCODER.format(error="MemoryError"))
    project.start()

    assert "too little memory" in project.finished(project.send("zeros", 2_000)).error
    assert project.finished(project.send("bad_callback")).succeeded
    assert project.result(project.send("zeros", 2)) == bytes(2)


def test_any_other_error_ends_the_worker_and_frees_its_task(project):
    project.write(FAILING_ENCODER.format(error="RecursionError"))
    worker = project.start()

    task_id = project.send("zeros", 2_000)

    assert "RecursionError" in worker.wait_for_event("internal_error")["message"]
    assert worker.wait() == 75
    wait_until(lambda: project.client.get_task(task_id).status != "in_progress")
