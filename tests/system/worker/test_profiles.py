"""Profiles of time and of memory, with real workers."""

import pytest

from tests.support.waiting import wait_until
from tq.errors import BadRequest, InvalidStatus
from tq.messages import GetProfile

JOBS = """
    import asyncio, json, threading
    from tq import Snooze

    KEPT = []
    work = threading.Event().wait

    def query(secret):
        work(0.07)

    def render():
        work(0.03)

    def report():
        query("hidden value")
        render()

    async def areport():
        await asyncio.sleep(0.07)  # query
        await asyncio.sleep(0.03)

    def leak():
        KEPT.append(json.loads(json.dumps("x" * 50_000)))
        work(0.02)
        open("leaked", "w").close()
        return Snooze(0)  # a backlog could run out before the profile

    app.task(name="jobs.thread")(report)
    app.task(name="jobs.child", kind="process")(report)
    app.task(name="jobs.coroutine")(areport)
    app.task(name="jobs.leak in thread")(leak)
    app.task(name="jobs.leak in child", kind="process")(leak)

    @app.task
    def innocent():
        rows = bytes(20_000_000)
        work(60)

    @app.batch(size=1)
    def batch(items):
        report()
"""


def keep_busy(project, name, count):
    first, *_ = [project.send(name, *[1] * (name == "batch")) for _ in range(count)]
    wait_until(lambda: project.client.get_task(first).has_ended)


@pytest.mark.parametrize("name", ["thread", "child", "coroutine", "batch"])
def test_a_profile_of_time_finds_the_slowest_line(project, name):
    project.write(JOBS)
    project.start("--concurrency", "2")
    keep_busy(project, name, 200)

    profile = project.client.call(GetProfile(f"jobs.{name}", wait_ms=1_500))

    assert (profile.workers, profile.missing) == (1, 0)
    assert ["0.07" in each.source for each in profile.lines[:2]] == [True, False]
    assert profile.lines[0].amount > profile.total / 2
    assert {"report", "areport"} & {each.function for each in profile.functions}
    assert "hidden value" not in repr(profile.lines[:2])


@pytest.mark.parametrize("name", ["leak in thread", "leak in child"])
def test_a_profile_of_memory_names_the_leak_and_no_slow_task(project, name):
    project.write(JOBS)
    project.start("--concurrency", "3")
    for _ in range(2):
        project.send(name)
    wait_until((project.directory / "leaked").exists)
    project.send("innocent", priority=9)

    profile = project.client.call(GetProfile(is_memory=True, wait_ms=3_000))

    assert profile.lines[0].source.startswith("KEPT.append(")


def test_a_profile_that_cannot_be_taken_says_why(project):
    with pytest.raises(InvalidStatus, match="no worker that runs 'nothing' is connected"):
        project.client.call(GetProfile("nothing"))
    with pytest.raises(BadRequest, match="needs a task type"):
        project.client.call(GetProfile())
