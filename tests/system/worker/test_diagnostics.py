"""Stacks, crashes and logs, with real workers."""

import pytest

from tests.support.waiting import wait_until
from tq.errors import InvalidStatus
from tq.messages import CancelMany, GroupDeadLetters
from tq.model.task import Cause

STUCK = """
    import re, threading

    def announce():
        logging.getLogger("shop").warning("about to wait")
        open(current().task_id, "w").close()

    def deadlock():
        secret = "hidden value"
        lock = threading.Lock()
        with lock:
            announce() or lock.acquire()

    async def forever():
        announce() or await asyncio.Event().wait()

    def backtrack():
        announce() or re.match("(a+)+b", "a" * 99)

    @app.task
    def thread():
        deadlock()

    @app.task
    async def coroutine():
        await forever()

    @app.task(kind="thread")
    async def coroutine_in_thread():
        await forever()

    @app.task(kind="process")
    def child():
        deadlock()

    @app.task(kind="process")
    async def async_child():
        await forever()

    @app.task(kind="process")
    def child_with_gil():
        backtrack()

    @app.batch(size=1)
    def batch(items):
        deadlock()

    @app.task
    async def blocker():
        deadlock()

    @app.task
    def thread_with_gil():
        backtrack()
"""
WHERE = {
    "thread": "deadlock",
    "coroutine": "forever",
    "coroutine_in_thread": "forever",
    "child": "deadlock",
    "async_child": "forever",
    "child_with_gil": "backtrack",
    "batch": "deadlock",
    "blocker": "deadlock",
}


def start_stuck(project, name, **options):
    task_id = project.send(name, *([1] if name == "batch" else []), **options)
    wait_until((project.directory / task_id).exists)
    return task_id


def first_attempt(project, task_id, has=""):
    def find():
        attempts = project.client.get_task(task_id).attempts
        return attempts and attempts[0].ended_ms and has in attempts[0].error and attempts[0]

    wait_until(find)
    return find()


def check_stack(text, name, function):
    frames = [line for line in text.splitlines() if line.startswith("  File")]
    assert frames[0].endswith(f"in {name}") and frames[1].endswith(f"in {function}"), text
    assert "/tq/worker/" not in text and "hidden value" not in text


def stack_in(project, task_id):
    """Wait until the task has come back from `announce`."""
    wait_until(lambda: "in announce" not in project.client.get_stack(task_id))
    return project.client.get_stack(task_id)


def test_a_stuck_task_shows_its_stack_on_demand_and_when_it_is_cancelled(project):
    project.write(STUCK)
    project.start("--concurrency", "4")
    for name, function in WHERE.items():
        task_id = start_stuck(project, name)
        check_stack(stack_in(project, task_id), name, function)
        project.client.cancel_task(task_id, force=True)
        attempt = first_attempt(project, task_id, has="Stack")
        assert attempt.error.startswith("cancelled while it ran\n\n")
        check_stack(attempt.error, name, function)
        assert attempt.logs.endswith("Z WARNING shop: about to wait"), name
        with pytest.raises(InvalidStatus, match="not running: it ended as cancelled"):
            project.client.get_stack(task_id)


def test_a_timeout_keeps_its_summary_and_its_group_points_at_the_stuck_line(project):
    project.write(STUCK)
    project.start("--concurrency", "4")
    task_ids = {name: project.send(name, timeout=2) for name in ("thread", "coroutine", "child")}
    for name, task_id in task_ids.items():
        error = project.finished(task_id).error
        assert error.startswith(f"jobs.{name} ran longer than its time limit")
        check_stack(error, name, WHERE[name])
    groups = project.client.call(GroupDeadLetters(queue=project.queue)).groups
    assert sorted(group.location.partition(" in ")[2] for group in groups) == [
        "deadlock",
        "deadlock",
        "forever",
    ]


INDIRECT = """
    async def tokens():
        yield await asyncio.wait_for(asyncio.to_thread(deadlock), 600)

    async def read():
        async for _ in tokens():
            pass

    @app.task
    async def indirect():
        await asyncio.gather(read())

    @app.task(kind="process")
    async def indirect_child():
        await asyncio.gather(read())

    @app.task
    async def victim():
        announce() or await asyncio.sleep(600)

    async def holds_loop():
        deadlock()

    @app.task
    async def indirect_blocker():
        await asyncio.gather(holds_loop())
"""


def test_an_async_timeout_is_located_behind_generators_tasks_and_threads(project):
    project.write(STUCK + INDIRECT)
    worker = project.start("--concurrency", "4")
    for task_id in [project.send(name, timeout=2) for name in ("indirect", "indirect_child")]:
        check_stack(project.finished(task_id).error, project.client.get_task(task_id).task_type[5:], "read")
    groups = project.client.call(GroupDeadLetters(queue=project.queue)).groups
    assert [group.location.partition(" in ")[2] for group in groups] == ["deadlock"] * 2
    worker.kill()


@pytest.mark.parametrize("name", ["blocker", "indirect_blocker"])
def test_a_task_on_a_blocked_loop_names_the_task_that_blocks_it(project, name):
    project.write(STUCK + INDIRECT)
    worker = project.start("--concurrency", "4")
    victim, blocker = start_stuck(project, "victim"), start_stuck(project, name)
    note = f" s by task {blocker} (jobs.{name}):\nStack"

    wait_until(lambda: note in project.client.get_stack(victim))
    assert "was blocked" not in project.client.get_stack(blocker)
    project.client.cancel_task(victim, force=True)
    own, _, other = first_attempt(project, victim, has="Stack").error.partition(note)
    assert "in victim\n" in own and "in deadlock\n" in other
    worker.kill()


def test_the_lease_keeper_answers_for_a_worker_that_cannot_release_the_gil(project):
    project.write(STUCK)
    worker = project.start()
    task_id = start_stuck(project, "thread_with_gil")
    worker.wait_for_event("worker_stalled")
    check_stack(project.client.get_stack(task_id), "thread_with_gil", "backtrack")
    project.client.cancel_task(task_id, force=True)
    attempt = first_attempt(project, task_id, has="Stack")
    check_stack(attempt.error, "thread_with_gil", "backtrack")
    assert "about to wait" in attempt.logs
    worker.kill()


CRASHES = """
    import ctypes, resource, select
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

    def die(how):
        logging.warning("dying by %s", how)
        {"segfault": lambda: ctypes.string_at(0), "abort": os.abort, "exit": lambda: os._exit(7),
         "kill": lambda: os.kill(os.getpid(), 9)}[how]()

    def work(how):
        with open(f"started-{current().task_id}", "w"):
            while not os.path.exists("go" if how else "finish"):
                select.select([], [], [], 0.02)
        return how and die(how)

    @app.task
    def thread(how):
        work(how)

    @app.task
    async def coroutine(how):
        await asyncio.to_thread(work, "") if not how else die(how)

    @app.task(kind="process")
    def child(how):
        die(how)

    @app.batch(size=2, wait=0.05)
    def batch(items):
        work("")
"""


def wait_until_started(project, count):
    wait_until(lambda: len(list(project.directory.glob("started-*"))) >= count)


def test_the_crash_of_a_child_process_is_recorded(project):
    project.write(CRASHES)
    project.start("--concurrency", "2")
    expected = {"segfault": "(SIGSEGV)", "abort": "(SIGABRT)", "exit": "code 7", "kill": "(SIGKILL)"}
    for how, text in expected.items():
        task_id = project.send("child", how)
        attempt = first_attempt(project, task_id)
        project.client.call(CancelMany(queue=project.queue, force=True))
        assert attempt.cause == Cause.CRASH and text in attempt.error.partition("\n")[0]
        assert attempt.logs.endswith(f"dying by {how}")
        if how in ("segfault", "abort"):
            check_stack(attempt.error, "child", "die")


@pytest.mark.parametrize("name", ["thread", "coroutine"])
def test_a_crash_of_the_worker_is_blamed_on_the_task_that_caused_it(project, name):
    project.write(CRASHES)
    project.start("--concurrency", "8")
    neighbours = [project.send("thread", ""), project.send("batch", 1)]
    wait_until_started(project, 2)
    (project.directory / "go").touch()
    culprit = project.send(name, "segfault")

    attempt = first_attempt(project, culprit)
    assert attempt.cause == Cause.CRASH and attempt.logs.endswith("dying by segfault")
    assert attempt.error.startswith(
        "the worker process was killed by signal 11 (SIGSEGV)\n\nThis task caused"
    )
    assert "in die\n" in attempt.error
    for task_id in neighbours:
        attempt = first_attempt(project, task_id)
        assert attempt.cause == Cause.RELEASED and f"it ran beside task {culprit}" in attempt.error


def test_healthy_tasks_outlive_a_neighbour_that_kills_their_worker_without_a_trace(project):
    project.write(CRASHES)
    project.start("--concurrency", "8", "--graceful-shutdown-timeout", "1", "--max-tasks", "1000")
    healthy = [project.send("thread", "") for _ in range(3)]
    wait_until_started(project, 3)
    (project.directory / "go").touch()
    poison = project.send("thread", "kill")

    wait_until(lambda: "starts no other task" in project.client.get_task(healthy[0]).state_reason)
    assert "must run alone" in project.client.get_task(poison).state_reason
    (project.directory / "finish").touch()

    assert (
        "3 times; the last time: the worker process was killed by signal 9"
        in project.finished(poison).state_reason
    )
    assert [project.finished(each).status for each in healthy] == ["completed"] * 3
    assert "one of 4 tasks" in first_attempt(project, healthy[0]).error


LOGS = """
    log = logging.getLogger("shop")
    log.propagate = False
    log.addHandler(logging.NullHandler())
    log.addFilter(lambda record: setattr(record, "msg", record.msg.replace("4111", "****")) or True)

    def chatter():
        for number in range(100):
            log.info("line %d of card 4111\\nforged", number)
        log.debug("below the level")
        print("printed")
        current().logger.info("fetched", pages=2, password="p")

    @app.task
    def thread(fails):
        chatter()
        assert not fails

    @app.task
    async def coroutine(fails):
        await asyncio.to_thread(chatter)
        assert not fails

    @app.task(kind="process")
    def child(fails):
        chatter()
        assert not fails

    @app.batch(size=1, kind="process")
    def batch(items):
        chatter()
        return [ValueError() if fails else None for fails in items]
"""


def test_a_failed_attempt_keeps_its_last_log_lines(project):
    project.write(LOGS)
    project.start("--concurrency", "2")
    for name in ("thread", "coroutine", "child", "batch"):
        lines = [
            line.partition(" ")[2]
            for line in project.finished(project.send(name, True)).attempts[0].logs.split("\n")
        ]
        assert len(lines) == 50 and lines[0] == "INFO shop: line 52 of card ****\\nforged", name
        assert lines[-2:] == ["INFO stdout: printed", "INFO task: fetched pages=2"]
        assert project.finished(project.send(name, False)).attempts[0].logs == ""
    assert not any(
        each.logs for task in project.client.list_tasks(queue=project.queue).tasks for each in task.attempts
    )


TRACEBACKS = """
    def descend(depth):
        return descend(depth - 1) if depth else 1 / 0

    @app.task
    def catches(style):
        try:
            descend(20)
        except ZeroDivisionError as error:
            if style == "logging":
                logging.exception("caught " * 500)
            elif style == "context":
                current().logger.exception("caught")
            else:
                current().logger.warning("caught", exc_info=error)
        logging.exception("nothing is being handled")
        raise ValueError
"""


def test_a_logged_exception_keeps_its_type_message_and_last_frames(project):
    project.write(TRACEBACKS)
    project.start("--concurrency", "1")
    for style in ("logging", "context", "instance"):
        first, *frames, last = project.finished(project.send("catches", style)).attempts[0].logs.split("\n")
        assert first.endswith(" (ZeroDivisionError: division by zero)") and len(first) <= 1_000
        assert frames[0].endswith("in catches: descend(20)") and frames[1] == "  ... 16 frames left out ..."
        assert len(frames) == 7 and frames[-1].endswith("else 1 / 0")
        assert last.endswith("nothing is being handled")


ENCRYPTED = """
    from tq import Encryption
    app = App("127.0.0.1:1", encryption=Encryption({"k": bytes(range(32))}))
"""


@pytest.mark.parametrize(
    ("header", "flags"), [("", ["--discard-task-logs"]), (ENCRYPTED, [])], ids=["off", "encrypted"]
)
def test_no_logs_are_stored_if_they_are_turned_off_or_the_task_is_encrypted(project, header, flags):
    project.write(header + LOGS)
    project.start("--concurrency", "1", *flags)
    for name in ("thread", "child"):
        attempt = project.finished(project.send(name, True)).attempts[0]
        assert attempt.error.startswith("AssertionError") and attempt.logs == ""


OUTPUT = """
    import subprocess, sys

    held_stdout, held_stderr = sys.stdout, sys.stderr
    ended, background = asyncio.Event(), []

    def noise(name):
        print(f"held stdout of {name}", file=held_stdout)
        print(f"held stderr of {name}", file=held_stderr)
        for percent in range(60):
            print(f"\\r{percent}%", end="", flush=True)
        print()
        return ["echo", f"command of {name}"]

    @app.task
    def thread():
        subprocess.run(noise("thread"))
        raise ValueError

    @app.task
    async def coroutine():
        await (await asyncio.create_subprocess_exec(*noise("coroutine"))).wait()
        raise ValueError

    @app.task(kind="process")
    def child():
        subprocess.run(noise("child"))
        raise ValueError

    @app.task(kind="process")
    def crashing():
        print("loading", end="", flush=True)
        os._exit(1)

    @app.task
    async def starter():
        async def linger():
            await ended.wait()
            sys.stdout.write("lingering print\\n")
            logging.warning("lingering record")
            current().logger.warning("lingering event")

        background.append(asyncio.create_task(linger()))

    @app.task
    async def releaser():
        ended.set()
        await background[0]
"""


def test_output_is_kept_for_its_attempt_and_reaches_the_workers_own_once(project):
    project.write(OUTPUT)
    worker = project.start("--concurrency", "2")
    for name in ("thread", "coroutine", "child"):
        texts = [f"held stdout of {name}", f"held stderr of {name}", "59%", f"command of {name}"]
        logs = first_attempt(project, project.send(name)).logs
        assert [line.partition(": ")[2] for line in logs.splitlines()] == texts

    for name in ("starter", "releaser"):
        assert project.finished(project.send(name)).status == "completed"
    assert first_attempt(project, project.send("crashing")).logs.endswith("stdout: loading")

    output = worker.log_path.read_text()
    assert [output.count(text) for text in texts if "%" not in text] == [1, 1, 1]
    assert ["task_id" in line for line in output.splitlines() if "lingering" in line] == [False] * 3


def test_a_worker_reports_its_abandoned_threads(project):
    project.write("""
        import threading

        @app.task
        def stuck():
            threading.Event().wait()
    """)
    project.start("--heartbeat-interval", "1")
    project.send("stuck", timeout=0.2)

    wait_until(
        lambda: [each.abandoned for each in project.client.workers() if project.queue in each.queues] == [1]
    )
