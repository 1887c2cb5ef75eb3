"""--processes, --max-tasks, --max-memory and --dev."""

import os
import re
import signal
from collections import Counter

import psutil
import pytest

from lab.processes import has_ended
from tests.support.waiting import wait_until
from tests.support.worker_processes import fetch, readiness

JOBS = """
leaked = []
open(f"index-{os.environ['TQ_PROCESS_INDEX']}-{os.getpid()}", "w").close()

@app.task
def pid(seconds=0, leak_mib=0):
    leaked.append(b"x" * (leak_mib << 20))
    time.sleep(seconds)
    return os.getpid()

@app.task
async def wait_for_file():
    open(f"started-{os.getpid()}", "w").close()
    while not os.path.exists("go"):
        await asyncio.sleep(0.02)
"""
HOLDS_SECOND_PROCESS = """
while os.environ["TQ_PROCESS_INDEX"] == "1" and not os.path.exists("start"):
    time.sleep(0.02)
"""


def wait_for_events(worker, event, count):
    def found():
        lines = [line for line in worker.events() if line["event"] == event]
        return len(lines) >= count and lines

    return wait_until(found, what=worker.log_tail, every=0.05)


def wait_for_text(worker, pattern):
    return wait_until(
        lambda: re.search(pattern, worker.log_path.read_text()), what=worker.log_tail, every=0.05
    )


def indexes(project):
    """The index with which each process imported the App, by process id."""
    names = (path.name.split("-") for path in project.directory.glob("index-*"))
    return {int(pid): int(index) for _, index, pid in names}


def start_two_busy_processes(project):
    project.write(JOBS)
    worker = project.start("--processes", "2", "--concurrency", "1")
    tasks = [project.send("wait_for_file") for _ in range(2)]
    wait_until(lambda: len(list(project.directory.glob("started-*"))) == 2, every=0.05)
    return worker, tasks


def test_sigterm_to_the_process_group_drains_every_child(project):
    worker, tasks = start_two_busy_processes(project)
    worker.send(signal.SIGTERM)
    wait_for_events(worker, "draining", 2)
    (project.directory / "go").touch()
    assert worker.wait() == 0
    assert [project.client.get_task(task).status for task in tasks] == ["completed"] * 2


def test_second_signal_requeues_running_tasks(project):
    worker, tasks = start_two_busy_processes(project)
    worker.terminate()
    wait_for_events(worker, "draining", 2)
    worker.terminate()
    assert worker.wait() == 0
    assert [project.client.get_task(task).status for task in tasks] == ["pending"] * 2


def test_dead_child_is_restarted_and_children_exit_without_their_supervisor(project):
    project.write(JOBS)
    worker = project.start("--processes", "2", "--worker-id", "w", env={"TQ_PROCESS_INDEX": "7"})
    assert {line["worker_id"] for line in wait_for_events(worker, "ready", 2)} == {"w-1", "w-2"}
    os.kill(killed := project.result(project.send("pid")), signal.SIGKILL)
    assert "SIGKILL" in worker.wait_for_event("process_died")["message"]
    wait_for_events(worker, "ready", 3)
    assert sorted(indexes(project).values()) == sorted([0, 1, indexes(project)[killed]])

    children = psutil.Process(worker.pid).children(recursive=True)
    os.kill(worker.pid, signal.SIGKILL)
    wait_until(lambda: all(has_ended(child.pid) for child in children))


def test_a_supervisor_is_ready_while_every_process_that_should_run_is_registered(project):
    project.write(JOBS + HOLDS_SECOND_PROCESS)
    metrics = ("--metrics-host", "127.0.0.1", "--metrics-port", "0")
    worker = project.start("--processes", "2", "--worker-id", project.queue, *metrics)
    url = f"http://127.0.0.1:{worker.wait_for_event('metrics')['port']}/metrics"
    wait_until(lambda: "tq_worker_connected 1.0" in fetch(url), every=0.1)
    assert readiness(worker) == 503
    (project.directory / "start").touch()
    wait_until(lambda: readiness(worker) == "ready", every=0.1)

    project.client.drain_worker(f"{project.queue}-2")
    (drained,) = (pid for pid, index in indexes(project).items() if index == 1)
    wait_until(lambda: has_ended(drained) and readiness(worker) == "ready", every=0.1)

    project.send("wait_for_file")
    wait_until(lambda: list(project.directory.glob("started-*")), every=0.05)
    worker.terminate()
    wait_for_events(worker, "draining", 2)
    assert readiness(worker) == 503
    (project.directory / "go").touch()


def test_max_tasks_recycles_and_metrics_add_up(project):
    project.write(JOBS)
    metrics = ("--metrics-host", "127.0.0.1", "--metrics-port", "0")
    worker = project.start("--max-tasks", "2", "--concurrency", "1", *metrics, env={"TQ_PROCESS_INDEX": "7"})
    tasks = [project.send("pid") for _ in range(5)]
    assert list(Counter(map(project.result, tasks)).values()) == [2, 2, 1]
    assert set(indexes(project).values()) == {7}

    url = f"http://127.0.0.1:{worker.wait_for_event('metrics')['port']}/metrics"
    wait_until(
        lambda: 'tq_worker_tasks_total{cause="done",task_type="jobs.pid"} 5.0' in fetch(url), every=0.1
    )
    assert "tq_worker_slots 1.0" in fetch(url)


@pytest.mark.parametrize("kind", ["thread", "process"])
def test_max_memory_recycles_after_running_tasks_finish(project, kind):
    project.write(JOBS)
    worker = project.start("--max-memory", "128MiB", "--graceful-shutdown-timeout", "0", "--kind", kind)
    leaking = project.send("pid", 1.5, 128)
    assert "MiB" in worker.wait_for_event("recycling")["message"]
    assert project.result(leaking) != project.result(project.send("pid"))
    assert len(project.finished(leaking).attempts) == 1
    assert "memory_limit_too_low" not in worker.log_path.read_text()


def test_a_memory_limit_below_the_size_at_startup_gets_a_warning(project):
    project.write(JOBS)
    worker = project.start("--max-memory", "16MiB", "--kind", "process", "--concurrency", "1")
    own, child = (line["message"] for line in wait_for_events(worker, "memory_limit_too_low", 2))
    assert re.match(r"--max-memory is 16 MiB, but the worker uses \d+ MiB at start-up", own)
    assert re.match(r"--max-memory is 16 MiB, but a child process uses \d+ MiB at start-up", child)


def test_burst_empties_the_queue_across_recycling(project):
    project.write(JOBS)
    tasks = [project.send("pid") for _ in range(3)]
    assert project.start("--processes", "2", "--max-tasks", "1", "--burst").wait() == 0
    assert all(project.client.get_task(task).succeeded for task in tasks)


def test_startup_failure_becomes_the_supervisors_exit_code(project):
    project.write("raise RuntimeError('broken')")
    assert project.start("--processes", "2").wait() == 70


def start_dev(project):
    project.connect(project.reserve_address())
    worker = project.start("--dev", env={"TQ_REST_PORT": "0"})
    return worker, wait_for_text(worker, r"INFO .* dashboard at (\S+),")[1]


SEGFAULT = """
import ctypes, resource
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

@app.task
def crashes_once():
    if current().attempt == 1:
        ctypes.string_at(0)
    return "recovered"
"""


def test_dev_reports_a_segfault_and_restarts_the_worker(project):
    project.write(SEGFAULT)
    worker, _ = start_dev(project)
    task_id = project.send("crashes_once")

    assert project.result(task_id) == "recovered"
    wait_for_text(worker, r"worker process 1 was killed by signal 11 \(SIGSEGV\)")
    error = project.client.get_task(task_id).attempts[0].error
    # On a busy machine the session's grace period, which --dev does not let us set, can end first.
    assert "in crashes_once" in error or "fell silent" in error


def test_dev_reloads_survives_errors_and_keeps_its_data(project):
    source = "@app.task\ndef version(): return current().step('read', lambda: {})"
    project.write(source.format(1))
    worker, dashboard = start_dev(project)
    assert "<html" in fetch(dashboard)
    assert project.result(project.send("version")) == 1
    wait_for_text(worker, "your application sends to 127.0.0.1:1,")

    project.write(source.format("("))
    wait_for_text(worker, "(?s)SyntaxError.*save to try again")
    task = project.send("version")
    project.write(source.format(2))
    assert project.result(task) == 2
    worker.send(signal.SIGINT)
    assert worker.wait() == 0

    worker, _ = start_dev(project)
    assert project.result(task) == 2
    children = psutil.Process(worker.pid).children(recursive=True)
    worker.kill()
    wait_until(lambda: all(has_ended(child.pid) for child in children))


def test_dev_names_redis_and_the_remedy_when_the_port_is_taken(project):
    project.write(JOBS)
    worker = project.start("--dev")
    assert worker.wait() == 2
    assert re.search("Redis.*TQ_BROKER_ADDR=", worker.log_path.read_text())


def test_max_abandoned_runs_later_tasks_in_a_new_process(project):
    project.write("""
        import threading

        @app.task
        def hang():
            current().extend(0.001)
            threading.Event().wait()

        @app.task
        def process_id():
            return os.getpid()
    """)
    worker = project.start("--max-abandoned", "1", "--concurrency", "1")
    first = project.result(project.send("process_id"))

    assert project.finished(project.send("hang")).status == "dead_letter"

    assert project.result(project.send("process_id")) != first
    assert "--max-abandoned" in worker.wait_for_event("handler_abandoned")["message"]
