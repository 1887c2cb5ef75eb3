"""Durable steps in each executor of a real worker with one slot."""

import msgpack

from tests.support.waiting import wait_until

JOBS = """
    from datetime import date
    import sentry_sdk
    from tq import group

    class FileTransport(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            if envelope.get_event():
                open("sentry_event", "w").close()

    sentry_sdk.init("http://key@127.0.0.1:1/1", transport=FileTransport, auto_enabling_integrations=False)

    def effect(name):
        with open(f"{current().task_id}.effects", "a") as file:
            file.write(name + " ")
        return date(2030, 1, 2)

    @app.task(queue=QUEUE)
    def double(value):
        return value * 2

    def plain():
        ctx = current()
        day = ctx.step("first", effect, "first").day
        doubled = ctx.call("children", group(double.s(day), double.s(5)))
        ctx.sleep("nap", "10ms")
        answer = ctx.wait_for_signal("go")
        ctx.step("last", effect, "last")
        return [doubled, answer]

    async def concurrent():
        ctx = current()
        day = (await ctx.astep("first", effect, "first")).day
        doubled = await asyncio.gather(ctx.acall("a", double.s(day)), ctx.acall("b", double.s(5)))
        await ctx.asleep("nap", "10ms")
        answer = await ctx.await_signal("go")
        await ctx.astep("last", effect, "last")
        return [doubled, answer]

    for kind in ("thread", "process"):
        app.task(name=f"jobs.plain_{kind}", kind=kind)(plain)
    for kind in ("async", "thread", "process"):
        app.task(name=f"jobs.concurrent_{kind}", kind=kind)(concurrent)
"""
NAMES = ("plain_thread", "plain_process", "concurrent_async", "concurrent_thread", "concurrent_process")


def test_workflows_share_one_slot_and_resume_on_another_worker(project):
    project.write(JOBS)
    task_ids = [project.send(name) for name in NAMES]
    first = project.start("--concurrency", "1")
    wait_until(lambda: all("'go'" in project.client.get_task(each).state_reason for each in task_ids), 90)
    first.kill()

    for task_id in task_ids:
        project.client.signal(task_id, "go", msgpack.packb("yes"))
    project.start("--concurrency", "1")

    for task_id in task_ids:
        assert project.result(task_id) == [[4, 10], "yes"]
        assert (project.directory / f"{task_id}.effects").read_text() == "first last "
    logs = "".join(path.read_text() for path in project.directory.glob("*.log"))
    assert "task_failed" not in logs
    assert "Traceback" not in logs
    assert not (project.directory / "sentry_event").exists()
