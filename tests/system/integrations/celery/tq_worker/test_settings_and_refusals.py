"""What `tq-worker` makes of an application's worker settings, and of extensions that it cannot run."""

import json
from textwrap import dedent

import pytest
from billiard.exceptions import TimeLimitExceeded
from celery import Celery
from celery.exceptions import TaskRevokedError

from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.worker_processes import readiness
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


@pytest.mark.parametrize(("method", "exit_code"), [("create", 2), ("start", 70)])
def test_a_bootstep_that_needs_celerys_worker_is_refused_by_name(run_burst, method, exit_code):
    source = f"class Probe(bootsteps.StartStopStep):\n    def {method}(self, worker): worker.hub"
    required = "class Outer(bootsteps.Step):\n    requires = [Probe]\napp.steps['consumer'].add(Outer)"

    code, log = run_burst("steps", f"{source}\n{required}")

    assert code == exit_code
    assert "cannot run the bootstep extended.Probe" in log and "'hub'" in log and "use `celery worker`" in log


def test_a_bootstep_starts_in_the_main_process_and_a_second_signal_terminates_it(start_probe, tmp_path):
    source = """
    class Ticking(bootsteps.StartStopStep):
        def start(self, worker):
            worker.timer.call_after(0.01, record, ("ticking", "timer", os.getpid()))

        def terminate(self, worker):
            record("ticking", "terminate", os.getpid())

    app.steps["worker"].add(Ticking)
    """
    (tmp_path / "ticking.py").write_text(f"from {PROBE} import *\n{dedent(source)}")
    with start_probe("ticking", module=tmp_path / "ticking.py") as probe:
        probe.send("block", str(tmp_path / "flag"))
        wait_until(lambda: (tmp_path / "flag").exists() and '"timer"' in probe.log_path.read_text())
        probe.worker.terminate()
        probe.worker.wait_for_event("draining")
        probe.worker.terminate()
        assert probe.worker.wait(DEADLINE_S) == 0

    seen = [details for kind, *details in probe.records() if kind == "ticking"]
    assert seen == [["timer", probe.worker.pid], ["terminate", probe.worker.pid]]


PRINTING = """
import sys
from celery import current_app

class Redirected(logging.Handler):
    def emit(self, entry):
        record("redirected", entry.name, entry.levelname, entry.getMessage())

logging.getLogger("celery.redirected").addHandler(Redirected())

@app.task(name="prints")
def prints():
    print("to-stdout")
    print("to-stderr", file=sys.stderr)
    get_task_logger("prints").info("to-logger")
    raise KeyError

app = current_app
"""
CONSOLE = "logging.getLogger('celery').addHandler(logging.StreamHandler())"
CUSTOM = "signals.setup_logging.connect(lambda **_: None, weak=False)"


@pytest.mark.parametrize(
    ("queue", "kind", "source", "settings", "level"),
    [
        ("prints-child", "process", "", {}, "WARNING"),
        ("prints-thread", "thread", "", {"worker_redirect_stdouts_level": "error"}, "ERROR"),
        ("prints-console", "thread", CONSOLE, {}, "WARNING"),
        ("prints-off", "thread", "", {"worker_redirect_stdouts": False}, None),
        ("prints-custom", "thread", CUSTOM, {}, None),
    ],
    ids=["child", "thread", "console", "off", "setup_logging"],
)
def test_a_proxied_application_has_its_output_redirected_without_duplicates(
    site, run_burst, queue, kind, source, settings, level
):
    task_id, texts = submit(site, "prints", [], queue), ("to-stdout", "to-stderr")

    code, log = run_burst(queue, PRINTING + source, "--kind", kind, "--concurrency", "1", **settings)

    records = map(json.loads, (site.directory / f"{queue}.jsonl").read_text().splitlines())
    redirected = [details for kind, *details in records if kind == "redirected"]
    assert (code, redirected) == (0, [["celery.redirected", level, text] for text in texts if level])
    output, kept = (
        (site.directory / f"{queue}.log").read_text(),
        site.admin.get_task(task_id).attempts[0].logs,
    )
    assert [(output.count(text), kept.count(text)) for text in (*texts, "to-logger")] == [(1, 1)] * 3
    assert ("to-stdout" in log) == (source != CONSOLE)


def test_settings_that_celerys_own_code_applies_are_honoured(site, run_burst, tmp_path):
    (tmp_path / "included.py").write_text(
        "import celery\n@celery.shared_task(name='included')\ndef seven(): return 7"
    )
    source = """
    @app.task(name="state", bind=True)
    def own_state(self):
        return [self.AsyncResult(self.request.id).state, self.max_retries]

    @app.task(name="dies_once", bind=True, default_retry_delay=0)
    def dies_once(self):
        return record("retries", self.request.retries) if self.request.retries else os._exit(1)

    @app.task(name="repeated", bind=True, acks_late=True)
    def repeated(self):
        self.backend.mark_as_done(self.request.id, 7)
        record("repeated")
        os._exit(1)
    """
    settings = {
        "include": ["included"],
        "task_track_started": True,
        "task_annotations": {"state": {"max_retries": 9}},
        "task_retry_on_worker_lost": True,
        "task_default_rate_limit": "1/h",
        "worker_disable_rate_limits": True,
        "worker_deduplicate_successful_tasks": True,
    }
    names = ("included", "included", "state", "dies_once", "repeated")
    with Celery(broker=site.url, set_as_current=False) as app:
        task_ids = [app.send_task(name, queue="honoured").id for name in names]

    run_burst("honoured", source, "--kind", "process", "--concurrency", "1", **settings)

    assert [site.admin.get_task(each).result for each in task_ids[:3]] == [b"7", b"7", b"['STARTED', 9]"]
    records = (site.directory / "honoured.jsonl").read_text()
    assert (records.count('["retries", 1]'), records.count('["repeated"]')) == (1, 1)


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


def test_a_worker_reports_its_release_and_readiness(site, start_probe):
    metrics = ("--metrics-host", "127.0.0.1", "--metrics-port", "0")
    with start_probe("released", "--release", "v41", "--kind", "thread", *metrics) as probe:
        assert site.worker_of(probe.worker).release == "v41"
        wait_until(lambda: readiness(probe.worker) == "ready", every=0.05)


def test_a_child_warns_of_a_wait_that_the_prefork_pool_would_refuse(start_probe):
    with start_probe("joining", "--kind", "process") as probe:
        assert [probe.send(name).get(DEADLINE_S) for name in ("joins_deliberately", "joins")] == [7, 7]
        wait_until(lambda: "joins waits for another task's result" in probe.worker.log_path.read_text())
        assert "joins_deliberately waits" not in probe.worker.log_path.read_text()
