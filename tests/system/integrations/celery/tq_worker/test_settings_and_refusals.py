"""What `tq-worker` makes of an application's worker settings, and of extensions that it cannot run."""

import json
from textwrap import dedent

import pytest
from billiard.exceptions import TimeLimitExceeded
from celery.exceptions import TaskRevokedError

from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.celery.tq_worker.conftest import PROBE, probe_environment
from tq.messages import ListTasks

BATCHES = """
class Batches(Task):
    def Strategy(self, task, app, consumer):
        self.timer, self.pool = consumer.timer, consumer.pool
        return lambda *message: None

@app.task(name="count", base=Batches)
def count(requests): ...
"""


@pytest.fixture
def run_burst(site, tmp_path):
    def run(queue, source, *flags, **settings):
        """Run `tq-worker --burst` on the probe with more source. Returns its exit code and log messages."""
        (tmp_path / "extended.py").write_text(f"from {PROBE} import *\n{dedent(source)}")
        command = ("tq-worker", str(tmp_path / "extended.py"), "--burst", "--kind", "thread", *flags)
        with site.start(queue, *command, env=probe_environment(site, queue, settings)) as worker:
            return worker.wait(DEADLINE_S), "\n".join(str(line["message"]) for line in worker.events())

    return run


def submit(site, name, args, queue):
    message = {
        "body": [args, {}, {}],
        "headers": {"task": name, "id": queue},
        "content_type": "application/json",
    }
    return site.admin.submit_task(name, json.dumps(message).encode(), queue=queue, max_retries=0)


def pids_of(probe, count):
    return [probe.send("pid").get(DEADLINE_S) for _ in range(count)]


def test_a_child_is_replaced_after_max_tasks_per_child_and_the_next_one_knows_earlier_commands(start_probe):
    with start_probe("two-each", worker_max_tasks_per_child=2) as probe:
        probe.command("revoke", task_id="two-each-revoked")
        probe.command("time_limit", task_name="block", hard=0.1)
        first, second, third = pids_of(probe, 3)

        assert first == second != third
        assert probe.command("stats")["pool"]["max-tasks-per-child"] == 2
        wait_until(lambda: "worker_process_shutdown" in probe.log_path.read_text())
        with pytest.raises(TimeLimitExceeded):
            probe.send("block", f"{probe.log_path}.flag").get(DEADLINE_S)
        assert probe.send("pid", task_id="two-each-revoked").get(DEADLINE_S, propagate=False).args == (
            "revoked",
        )

        probe.command("rate_limit", task_name="echo", rate_limit="1/h")
        results = [probe.send("echo", "x") for _ in range(3)]
        waiting, *_ = wait_until(lambda: results[0].ready() and probe.command("reserved"))
        assert (waiting["args"], waiting["time_start"], waiting["acknowledged"]) == (["x"], None, False)
        probe.command("revoke", task_id=[each.id for each in results], terminate=True)
        with pytest.raises(TaskRevokedError):
            results[2].get(DEADLINE_S)

        probe.app.control.shutdown([probe.node])
        assert probe.worker.wait(DEADLINE_S) == 0


def test_a_child_is_replaced_above_max_memory_per_child(start_probe):
    with start_probe("one-kib", worker_max_memory_per_child=1) as probe:
        assert len(set(pids_of(probe, 2))) == 2
        assert probe.worker.wait_for_event("memory_limit_too_low")["limit_bytes"] == 1024


def test_arguments_are_listed_by_parameter_name(site, start_probe):
    with start_probe("named") as probe:
        probe.send("echo", "hello").get(DEADLINE_S)

    (task,) = site.admin.call(ListTasks(queue="named", with_arguments=True)).tasks
    assert task.arguments == "text='hello'"


def test_settings_that_do_not_apply_are_named_once(run_burst):
    settings = {"worker_pool": "solo", "worker_max_tasks_per_child": 5, "worker_max_memory_per_child": 9}

    code, log = run_burst("ignored", "", "--max-tasks", "100", **settings)

    assert code == 0
    assert [line for line in log.splitlines() if "ignores" in line] == [
        "tq-worker ignores worker_max_tasks_per_child = 5: --max-tasks applies instead",
        "tq-worker ignores worker_max_memory_per_child = 9: "
        "--kind thread has no child processes; pass --max-memory",
        "tq-worker ignores worker_pool = 'solo': pass --concurrency 1",
    ]


def test_a_start_up_receiver_can_configure_logging_and_replace_the_default_strategy(
    site, run_burst, tmp_path
):
    source = f"""
    @signals.celeryd_init.connect
    def set_up(**_):
        logging.basicConfig(filename={str(tmp_path / "app.log")!r})
        default = strategy.default

        def replacement(*args, **kwargs):
            handle = default(*args, **kwargs)
            return lambda *message: logging.warning("through the replacement") or handle(*message)

        strategy.default = replacement
    """
    task_id = submit(site, "pid", [], "patched")

    code, log = run_burst("patched", source)

    assert (code, site.admin.get_task(task_id).status) == (0, "completed")
    assert log.count("through the replacement") == (tmp_path / "app.log").read_text().count("through") == 1


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("class Probe(bootsteps.StartStopStep):\n    def start(self, worker): ...", "it defines start()"),
        ("class Probe(bootsteps.Step):\n    def create(self, worker): worker.timer", "no attribute 'timer'"),
    ],
    ids=["start", "timer"],
)
def test_a_bootstep_that_needs_celerys_worker_is_refused_by_name(run_burst, source, reason):
    required = "class Outer(bootsteps.Step):\n    requires = [Probe]\napp.steps['consumer'].add(Outer)"

    code, log = run_burst("steps", f"{source}\n{required}")

    assert code == 2
    assert "cannot run the bootstep extended.Probe" in log and reason in log and "use `celery worker`" in log


def test_a_strategy_that_runs_requests_itself_is_refused_on_a_served_queue(run_burst):
    code, log = run_burst("batches", BATCHES)

    assert code == 2
    assert "the task count, whose Strategy is Batches.Strategy" in log and "queue 'batches' out" in log


def test_on_another_queue_it_is_a_warning_and_a_stray_call_does_not_run(site, run_burst):
    stray = submit(site, "count", [1], "stray")

    code, log = run_burst("stray", BATCHES, task_routes={"count": {"queue": "elsewhere"}})

    assert code == 0 and "a call that reaches this worker becomes a dead letter" in log
    assert "serve the task with `celery worker`" in site.admin.get_task(stray).error


WRAPPER = """
def wrapper(task, app, consumer):
    default, seen = strategy.default(task, app, consumer), set()

    def handle(message, *rest):
        (action,) = message.payload[0]
        if action == "defer":
            consumer.timer.call_after(0.01, consumer.timer.call_after, (0.01, default, (message, *rest)))
        elif action == "ack first":
            message.ack()
            default(message, *rest)
        elif action in seen:
            default(message, *rest)
        else:
            seen.add(action)
            getattr(message, action)()

    return handle

class Pooled(Request):
    def execute_using_pool(self, pool, **options): ...

@app.task(name="wrapped", Strategy="extended:wrapper", Request=Pooled)
def wrapped(action):
    return action
"""


def test_a_strategy_can_settle_or_defer_its_message(site, run_burst):
    actions = ("ack", "reject", "requeue", "defer", "ack first")
    task_ids = [submit(site, "wrapped", [action], "wrapper") for action in actions]

    code, log = run_burst("wrapper", WRAPPER)

    assert code == 0 and "each child process" not in log
    assert [(task.status, task.result or None) for task in map(site.admin.get_task, task_ids)] == [
        ("completed", None),
        ("dead_letter", None),
        *(("completed", repr(action).encode()) for action in actions[2:]),
    ]


def test_extensions_that_differ_in_child_processes_are_named(run_burst):
    code, log = run_burst("named", WRAPPER, "--kind", "process", "--concurrency", "1")

    assert code == 0 and "the Strategy of the task wrapped runs in each child process" in log
    assert "does not call Pooled.execute_using_pool for the task wrapped" in log


def test_a_hard_time_limit_is_reported_once(site, run_burst):
    source = """
    @app.task(name="slow", Request=RecordingRequest, time_limit=0.1)
    def slow():
        while True:
            threading.Event().wait(0.01)
    """
    task_id = submit(site, "slow", [], "hard")

    run_burst("hard", source)

    records = (site.directory / "hard.jsonl").read_text()
    assert (records.count('"on_failure"'), records.count('"task_failure"')) == (1, 1)
    assert site.admin.get_task(task_id).status == "dead_letter"


@pytest.mark.parametrize(("ending", "status"), [("done", "completed"), ("failure", "dead_letter")])
def test_a_task_that_stored_its_result_before_its_worker_died_is_not_lost(site, run_burst, ending, status):
    queue = f"stored-{ending}"
    source = f"""
    @app.task(name="last_words", bind=True)
    def last_words(self):
        self.backend.mark_as_{ending}(self.request.id, {"7" if ending == "done" else "KeyError(7)"})
        os._exit(1)
    """
    task_id = submit(site, "last_words", [], queue)

    run_burst(queue, source, "--kind", "process", "--concurrency", "1")

    task = site.admin.get_task(task_id)
    assert task.status == status
    assert task.result == b"7" if ending == "done" else task.error.startswith("KeyError: 7")
    assert '"task_failure"' not in (site.directory / f"{queue}.jsonl").read_text()


def test_a_chord_counts_a_member_whose_worker_died_after_storing_its_result(site, run_burst, tmp_path):
    source = f"""
    from celery import chord

    @app.task(name="member", bind=True)
    def member(self):
        self.backend.store_result(self.request.id, 7, "SUCCESS")
        os._exit(1)

    @app.task(name="body")
    def body(results):
        open({str(tmp_path / "body")!r}, "w").write(repr(results))

    @app.task(name="start_chord")
    def start_chord():
        chord([member.s().set(queue="uncounted")], body.s().set(queue="uncounted")).delay()
    """
    submit(site, "start_chord", [], "uncounted")

    run_burst("uncounted", source, "--kind", "process", "--concurrency", "1")

    assert (tmp_path / "body").read_text() == "[7]"


@pytest.mark.parametrize(("level", "logged"), [("info", "Task completed"), ("debug", "succeeded in")])
def test_a_success_is_logged_once_by_tq_or_by_celery(start_probe, level, logged):
    with start_probe(f"successes-{level}", "--kind", "thread", "--log-level", level) as probe:
        probe.send("celery.accumulate", 1).get(DEADLINE_S)
    log = probe.worker.log_path.read_text()
    assert [text for text in ("Task completed", "succeeded in") if text in log] == [logged]


def test_a_worker_reports_its_release(site, start_probe):
    with start_probe("released", "--release", "v41", "--kind", "thread") as probe:
        assert site.worker_of(probe.worker).release == "v41"


def test_a_child_warns_of_a_wait_that_the_prefork_pool_would_refuse(start_probe):
    with start_probe("joining", "--kind", "process") as probe:
        assert [probe.send(name).get(DEADLINE_S) for name in ("joins_deliberately", "joins")] == [7, 7]
        wait_until(lambda: "joins waits for another task's result" in probe.worker.log_path.read_text())
        assert "joins_deliberately waits" not in probe.worker.log_path.read_text()
