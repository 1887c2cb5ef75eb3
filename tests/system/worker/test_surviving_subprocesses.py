"""The subprocesses that outlive a stopped attempt, or get time to finish. `test_cleanup` has the others."""

import pytest

from tests.support.waiting import wait_until
from tq import Concurrency

JOBS = """
    import functools, subprocess, threading
    from concurrent.futures import ThreadPoolExecutor
    from pathlib import Path
    from subprocess import PIPE
    from tq import current
    from tq.app.control import Stopped
    from tq.worker.subprocesses.tracking import end_commands

    WAIT = "until [ -e go ]; do sleep 0.02; done"

    def hang():
        Path("hanging").touch()
        while True:
            time.sleep(0.02)

    @functools.cache
    def converter():
        script = "cat; sleep 0.5; touch flushed"
        process = subprocess.Popen(script, shell=True, stdin=PIPE, stdout=PIPE, bufsize=0)
        threading.Thread(target=process.wait, daemon=True).start()  # as a library that watches for crashes
        return process

    @app.task
    def convert(hangs):
        converter().stdin.write(b"line\\n")
        line = converter().stdout.readline()
        return hang() if hangs else line

    @app.task
    def close():
        converter().communicate()
        return converter().returncode

    shared = []

    @app.task
    async def aconvert(hangs):
        if not shared:
            shared.append(await asyncio.create_subprocess_exec("cat", stdin=PIPE, stdout=PIPE))
        shared[0].stdin.write(b"line\\n")
        line = await shared[0].stdout.readline()
        if hangs:
            Path("hanging").touch()
            await asyncio.sleep(100)
        return line

    @app.task
    def lock():
        script = f"trap 'sleep 1; touch released; exit' TERM; touch ready; {WAIT}"
        process = subprocess.Popen(script, shell=True)
        try:
            while not os.path.exists("ready"):
                time.sleep(0.02)
            hang()
        finally:
            process.terminate()
            process.wait()

    @app.task
    def clean_up():
        try:
            hang()
        finally:
            subprocess.run(f"touch cleaning; sleep 6; {WAIT}; touch cleaned", shell=True)

    @app.task
    def clean_up_in_time():
        try:
            subprocess.run(f"touch hanging; {WAIT}", shell=True)
        finally:
            subprocess.run("sleep 1; touch cleaned", shell=True, timeout=100)  # this polls

    class StoppingDirectory:
        # Popen reads the path, so a stop searches for subprocesses in the middle of the start.
        def __fspath__(self):
            end_commands(current()._running)
            return "."

    @app.task
    def start_during_stop(is_shared):
        if is_shared:
            shared.append(subprocess.Popen("cat", cwd=StoppingDirectory(), stdin=PIPE))
            return
        try:
            subprocess.run(["sleep", "30"], cwd=StoppingDirectory())
        except Stopped:
            return "stopped"

    @app.task
    def is_clean():
        return os.path.exists("cleaned")

    @app.task
    def render():
        subprocess.run(f"touch hanging; {WAIT}; touch rendered", shell=True)

    def patched():
        functions = [os.system, ThreadPoolExecutor.submit, subprocess.Popen.wait]
        functions.append(asyncio.subprocess.Process.wait)
        return [each.__name__ for each in functions if hasattr(each, "__wrapped__")]

    app.task(name="jobs.in_thread")(lambda: patched())

    @app.task(kind="process")
    def in_process():
        return patched()
"""


@pytest.fixture
def stop(project):
    """Returns a function that sends a task, and cancels it once it hangs."""
    project.write(JOBS)

    def stop(name, *args, **options):
        task_id = project.send(name, *args, **options)
        wait_until((project.directory / "hanging").exists)
        project.client.cancel_task(task_id, force=True)

    yield stop
    (project.directory / "go").touch()


@pytest.mark.parametrize("task", ["convert", "aconvert"])
def test_a_shared_subprocess_serves_later_tasks(project, stop, task):
    worker = project.start()
    stop(task, True)
    worker.wait_for_event("subprocesses_left")

    assert project.result(project.send(task, False)) == b"line\n"
    if task == "convert":
        assert project.result(project.send("close")) == 0
        assert (project.directory / "flushed").exists()
    assert "subprocesses_killed" not in [line["event"] for line in worker.events()]


def test_a_subprocess_has_time_to_release_its_lock(project, stop):
    project.start()
    stop("lock")

    wait_until((project.directory / "released").exists)


def test_a_clean_up_runs_to_its_end_and_holds_the_limit_meanwhile(project, stop):
    limit = {"concurrency": Concurrency(1, name=project.queue)}
    project.start()
    stop("clean_up", **limit)
    wait_until((project.directory / "cleaning").exists)

    follower = project.send("is_clean", **limit)
    (project.directory / "go").touch()

    assert project.result(follower) is True


def test_a_task_whose_subprocess_was_killed_is_not_stopped_again_in_its_clean_up(project, stop):
    project.start()
    stop("clean_up_in_time")

    wait_until((project.directory / "cleaned").exists)


def test_a_subprocess_that_is_starting_during_the_stop_counts_as_running(project):
    project.write(JOBS)
    worker = project.start()

    assert project.result(project.send("start_during_stop", False)) == "stopped"
    project.send("start_during_stop", True)
    worker.wait_for_event("subprocesses_left")


def test_without_tracking_nothing_is_patched_and_a_subprocess_runs_on(project, stop):
    worker = project.start("--disable-subprocess-tracking")
    stop("render")
    worker.wait_for_event("handler_abandoned")
    (project.directory / "go").touch()

    wait_until((project.directory / "rendered").exists)
    assert project.result(project.send("in_thread")) == project.result(project.send("in_process")) == []
