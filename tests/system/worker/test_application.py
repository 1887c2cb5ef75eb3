"""An ordinary application under `tq-worker`: logging, print, Sentry, subtasks, hooks and loading."""

import json
import os
import socket

import pytest

from tests.support.waiting import wait_until

KINDS = ["async", "thread", "process"]
PING = "@app.task\ndef ping(): return 'pong'\n"


@pytest.mark.parametrize("kind", KINDS)
def test_logs_prints_and_tracebacks_carry_the_task_id(project, kind):
    project.write(f"""
        {"logging.basicConfig(level=logging.INFO)" if kind != "async" else ""}
        log = logging.getLogger(__name__)

        @app.task(kind={kind!r})
        {"async " if kind == "async" else ""}def pack(sku):
            log.debug("hidden")
            log.info("packed %d", 3, extra=dict(order=7, event="boxed", method_name="post", password=sku))
            log.log(35, "odd")
            current().logger.info("sent %s of %s", 1, 2)
            current().logger.info("shipped", "100% done", boxes=2)
            print("one", "line")
            print("no newline", end="")
            error = KeyError(sku)
            error.add_note("row 3")
            raise error
    """)
    worker = project.start()
    task = project.finished(project.send("pack", "secret-sku"))

    lines = [line for line in worker.events() if line.get("task_id") == task.task_id]
    assert [(line["level"], line["message"]) for line in lines] == [
        ("info", "packed 3"),
        ("warning", "odd"),
        ("info", "sent 1 of 2"),
        ("info", "100% done"),
        ("info", "one line"),
        ("info", "no newline"),
        ("error", "jobs.pack raised: KeyError"),
    ]
    assert (lines[0]["order"], lines[0]["task_type"], lines[3]["event"]) == (7, "jobs.pack", "shipped")
    assert (lines[0]["event"], lines[0]["extra_event"]) == ("library_log", "boxed")
    assert lines[-1]["exception"].endswith("in pack\n    raise error")
    assert task.error.splitlines()[0] == "KeyError: 'secret-sku'"
    output = worker.log_path.read_text()
    assert "secret-sku" not in output and output.count("packed 3") == 1


def test_application_log_handlers_keep_working(project):
    project.write("""
        import sys
        logging.basicConfig(filename="own.log")
        logging.getLogger("console").addHandler(logging.StreamHandler(sys.stdout))

        @app.task
        def pack(sku):
            logging.getLogger("console").debug("packed")
            raise ExceptionGroup("several", [ValueError(sku)])
    """)
    worker = project.start("--log-level", "debug", "--log-error-text")
    task = project.finished(project.send("pack", "sku-7"))

    assert "DEBUG:console:packed" in (project.directory / "own.log").read_text()
    assert [line for line in worker.log_path.read_text().splitlines() if "packed" in line] == ["packed"]
    assert task.error.splitlines()[0] == "ValueError: sku-7"
    assert "ValueError: sku-7" in worker.wait_for_event("task_failed")["exception"]


def test_sentry_receives_each_failure_once_in_every_executor(project):
    project.write("""
        import json, sentry_sdk
        from tq import RetryLater

        class FileTransport(sentry_sdk.transport.Transport):
            def capture_envelope(self, envelope):
                if event := envelope.get_event():
                    if "message" in event:
                        open("gate").close()  # a FIFO: blocks until the test opens it
                    with open("events", "ab", buffering=0) as file:
                        file.write(json.dumps(event).encode() + b"\\n")

        sentry_sdk.init("http://key@127.0.0.1:1/1", transport=FileTransport, auto_enabling_integrations=False)

        async def fail(tag):
            sentry_sdk.set_tag(tag, "set")
            raise KeyError(tag)

        for kind in ("async", "thread", "process"):
            app.task(name=f"jobs.{kind}", kind=kind)(fail)

        @app.task
        async def hang(): await asyncio.sleep(60)

        @app.task
        def later(): raise RetryLater()
    """)
    os.mkfifo(project.directory / "gate")
    project.start()
    failed = {tag: project.finished(project.send(tag[:-1], tag)) for k in KINDS for tag in (k + "1", k + "2")}
    project.finished(project.send("later"))
    project.finished(project.send("hang", timeout=1))  # settled while the SDK is still blocked
    (project.directory / "gate").write_text("")
    path = project.directory / "events"
    wait_until(lambda: path.read_text().count("\n") > len(failed))

    *events, timeout = map(json.loads, path.read_text().splitlines())
    assert timeout["message"] == "jobs.hang timed out"
    for event, (tag, task) in zip(events, failed.items(), strict=True):
        assert event["exception"]["values"][-1]["type"] == "KeyError"
        assert event["tags"]["tq.task_id"] == task.task_id
        assert event["tags"].keys() & failed.keys() == {tag}


def test_hooks_may_use_the_loop_or_block_and_children_run_shutdown_hooks(project):
    project.write("""
        seen = []
        app.on_startup(lambda: seen.append(asyncio.get_running_loop().is_running()))
        app.on_startup(lambda: seen.append(asyncio.run(asyncio.sleep(0, "blocking"))))
        app.on_shutdown(lambda: open(f"stopped-{os.getpid()}", "w").close())

        @app.task(kind="process")
        def report(): return seen, os.getpid()
    """)
    worker = project.start()
    seen, child = project.result(project.send("report"))
    assert seen == [True, "blocking"]
    assert worker.stop() == 0
    assert all((project.directory / f"stopped-{pid}").exists() for pid in (worker.pid, child))


@pytest.mark.parametrize("path", ["jobs.py", "./jobs.py:app", "jobs.app"])
def test_app_path_spellings(project, path):
    project.write(PING)
    project.start(app=path)
    assert project.result(project.send("ping")) == "pong"


def test_repeated_queues_add_up_and_likely_mistakes_warn(project):
    project.write(PING + "import signal\nsignal.signal(signal.SIGTERM, print)")
    worker = project.start("--queues", "mail default")
    assert worker.wait_for_event("ready")["queues"] == [project.queue, "mail default"]
    assert "commas" in worker.wait_for_event("suspect_queue")["message"]
    assert "on_shutdown" in worker.wait_for_event("signal_handler_replaced")["message"]


def test_gevent_patching_is_named(project):
    project.write("import gevent.monkey\ngevent.monkey.patch_all()\n" + PING)
    worker = project.start()
    assert worker.wait() == 70
    assert "gevent" in worker.wait_for_event("cannot_start")["message"]


def test_an_import_error_shows_only_the_applications_frames(project):
    project.write("1 / 0")
    frames = project.start().wait_for_event("cannot_load")["exception"]
    assert frames.count('  File "') == 1 and "jobs.py" in frames


@pytest.mark.parametrize(
    ("source", "flags", "cause"),
    [
        ("@app.on_startup\ndef connect(): raise OSError('no database')\n", (), "no database"),
        (
            "import sys\nassert 'tq-worker' in sys.argv[0], 'not in a child'\n",
            ("--kind", "process"),
            "child process could not load",
        ),
    ],
    ids=["hook", "child process"],
)
def test_check_fails_where_a_start_fails(project, source, flags, cause):
    project.write(source + PING)
    assert project.start(*flags).wait() == 70
    checked = project.start("--check", *flags)
    assert checked.wait() == 1
    assert cause in str(checked.wait_for_event("check_failed"))


def test_check_passes_beside_a_worker_that_holds_the_metrics_port(project):
    project.write(PING)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        checked = project.start("--check", "--metrics-host", "127.0.0.1", "--metrics-port", port)
        assert checked.wait() == 0
    assert port in checked.wait_for_event("metrics_port_in_use")["message"]


def test_check_takes_no_task(project):
    project.write(PING)
    task_id = project.send("ping")
    assert project.start("--check").wait() == 0
    assert project.client.get_task(task_id).attempts == ()
    project.client.cancel_task(task_id)


def test_check_fails_for_an_app_without_tasks(project):
    project.write("")
    worker = project.start("--check")
    assert worker.wait() == 1
    assert "no tasks" in worker.wait_for_event("check_failed")["message"]


@pytest.mark.parametrize("kind", ["async", "thread"])
def test_timeouts_work_without_thread_cpu_clocks_as_on_macos(project, kind):
    project.write("""
        vars(time).pop("pthread_getcpuclockid", None)

        @app.task
        async def spin(forever):
            while forever:
                time.monotonic()
    """)
    project.start("--kind", kind)
    assert "ran longer" in project.finished(project.send("spin", True, timeout=1)).error
    assert project.finished(project.send("spin", False)).succeeded
