"""What the SDK offers works without the broker's libraries, and the rest says how to install them.

The libraries are hidden from subprocesses here. `tests/interop/test_sdk.py` installs the real distribution.
"""

import json
import os
import signal
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest

from lab.ports import ReservedPort
from lab.processes import Process, has_ended, program, start_worker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client
from tq.admin.main import COMMANDS, GROUPS
from tq.testing.memory_broker import MemoryBroker

HIDDEN = (
    *("bcrypt", "cryptography", "fastapi", "fastapi_offline", "google", "grpc", "grpc_health"),
    *(
        "grpc_reflection",
        "httptools",
        "pysyncobj",
        "rocksdict",
        "starlette",
        "uvicorn",
        "uvloop",
        "websockets",
    ),
)
JOBS = """
from tq import App

app = App()

@app.task(name="in_thread")
def in_thread(n): return n + 1

@app.task(name="on_loop")
async def on_loop(n): return n + 2

@app.task(name="in_process", kind="process")
def in_process(n): return n + 3

TASKS = (in_thread, on_loop, in_process)
"""
TASK = "0" * 32
ONLINE = [
    "typescript jobs:app",
    *(
        "submit --type t",
        "list",
        "search",
        "count",
        "timings",
        "profile t",
        "history",
        "releases",
        "dead-letters",
        "retry-all --yes",
        "stats",
        "queue-depth",
    ),
    *(f"{name} {TASK}" for name in ("status", "stack", "cancel", "retry", "run-now")),
    *(
        f"set-priority {TASK} 5",
        f"reschedule {TASK} 1h",
        "empty q --yes",
        f"signal {TASK} go",
        f"ask {TASK} go",
        f"stream {TASK}",
        "purge --status completed --older-than 1h --yes",
    ),
    *("workers", "health", "pause q", "resume q", "drain-worker w", "backup ."),
    *("cluster-status", "transfer-leadership", "add-node n 127.0.0.1:1", "remove-node n"),
    *(
        "limits list",
        "limits set --type t --concurrency 1",
        "limits clear --type t",
        "limits reopen --name t",
        "kv list",
        "kv delete k",
    ),
    *("schedules set s --type t --every 1h", "schedules list"),
    *(f"schedules {name} s" for name in ("pause", "resume", "trigger", "delete")),
    *(f"namespaces {line}" for line in ("create n", "list", "set n --max-waiting 1", "delete n --yes")),
]
"""The broker rejects some of these, which also shows that they reach it."""
OFFLINE = [
    "hash-key secret",
    "keys create ci --role viewer",
    "init cluster --nodes a,b,c",
    "backups .",
    "verify .",
    "restore . --data-dir restored",
    "recover . default --dry-run",
]
RUN_COMMANDS = """
import contextlib, io, json, sys
from tq.admin.main import main

for line in sys.argv[1:]:
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()) as errors:
        exit_code = main(line.split())
    print(json.dumps([line, exit_code, errors.getvalue()]))
"""
IMPORT_ALL = """
import importlib, sys

for name in sys.argv[1:]:
    importlib.import_module(name)
"""


@pytest.fixture
def env(tmp_path):
    """The variables that hide the broker's libraries from Python processes."""
    (tmp_path / "jobs.py").write_text(JOBS)
    (tmp_path / "sitecustomize.py").write_text(f"import sys\nsys.modules.update(dict.fromkeys({HIDDEN}))\n")
    return {"PYTHONPATH": str(tmp_path), "PATH": os.defpath}


@pytest.fixture
def python(tmp_path, env):
    def run(*arguments, exit_code=0, **variables):
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=os.environ | env | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
        )
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run


@pytest.fixture
def address():
    with MemoryBroker() as broker:
        yield broker.address


@pytest.fixture
def free_address():
    with ReservedPort() as port:
        yield f"127.0.0.1:{port.number}"


def test_every_module_outside_the_broker_imports(python):
    # Django's modules need a configured project. The others are for the broker or for `init` and `hash-key`.
    exempt = (
        "tq.broker",
        "tq.proto.",
        "tq.host.windows",
        "tq.admin.deployment",
        "tq.admin.key_hashes",
        "tq.integrations.django.",
        *(() if find_spec("pydantic_ai") else ("tq.integrations.pydantic_ai",)),
    )
    files = (path.relative_to(ROOT).with_suffix("") for path in (ROOT / "tq").rglob("[!_]*.py"))
    modules = [name for path in files if not (name := ".".join(path.parts)).startswith(exempt)]

    assert python("-c", IMPORT_ALL, *modules, "tq.broker.stackduck.backend.inspection") == ""


def test_application_sends_tasks_and_a_worker_runs_each_kind(python, env, address, tmp_path):
    send = "import jobs; print([task.send(1).result(100) for task in jobs.TASKS])"
    with start_worker(tmp_path, address, "jobs:app", env=env) as worker:
        # If the worker starts slowly, a warning that no worker serves the task follows.
        assert python("-c", send, TQ_BROKER_ADDR=address).startswith("[2, 3, 4]\n")
        assert worker.stop() == 0


def test_pytest_fixtures_run_the_engine(python, tmp_path):
    (tmp_path / "test_jobs.py").write_text(
        "from jobs import in_thread\n"
        "def test_delay(tq_app):\n"
        "    handle = in_thread.options(delay='1h').send(1)\n"
        "    tq_app.advance('1h')\n"
        "    tq_app.drain()\n"
        "    assert handle.result() == 2\n"
    )

    assert "1 passed" in python("-m", "pytest", "-p", "tq.testing", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")


def test_online_commands_reach_the_broker_and_offline_ones_say_what_to_install(python, address):
    lines = python("-c", RUN_COMMANDS, *ONLINE, *OFFLINE, TQ_BROKER_ADDR=address).splitlines()
    outcomes = {command: (exit_code, errors) for command, exit_code, errors in map(json.loads, lines)}

    for command in ONLINE:
        exit_code, errors = outcomes[command]
        assert exit_code in (0, 1) and "install" not in errors, (command, errors)
    for command in OFFLINE:
        exit_code, errors = outcomes[command]
        assert exit_code == 1 and "`uv tool install --python 3.14 " in errors, (command, errors)


def test_every_command_is_listed_as_online_or_offline():
    needs_extra = {"rustq", "stackduck"}
    names = [each.name for each in COMMANDS]
    names += [f"{group} {each.name}" for group in GROUPS.keys() - needs_extra for each in GROUPS[group][1]]

    assert [n for n in names if not any(f"{line} ".startswith(f"{n} ") for line in ONLINE + OFFLINE)] == []


def test_broker_says_what_to_install(python):
    assert "`uv tool install --python 3.14 " in python("-m", "tq.broker", "--port", "0", exit_code=2)


def test_dev_without_a_broker_on_the_path_says_what_to_install(python, free_address, tmp_path):
    variables = {"PATH": str(tmp_path), "TQ_BROKER_ADDR": free_address}
    output = python(program("tq-worker"), "jobs:app", "--dev", exit_code=2, **variables)

    assert "needs tq-broker on PATH" in output and "`uv tool install --python 3.14 " in output


def test_dev_uses_the_broker_on_the_path_which_ends_with_it(env, free_address, tmp_path):
    env |= {"PATH": str(Path(program("tq-broker")).parent), "TQ_REST_PORT": "0"}
    command = [program("tq-worker"), "jobs:app", "--dev", "--broker-addr", free_address]
    with Process(command, log_path=tmp_path / "dev.log", env=env, directory=tmp_path) as worker:
        wait_until(lambda: "dashboard at" in worker.log_tail(), what=worker.log_tail)
        with Client(free_address) as client:
            wait_until(client.workers, what=worker.log_tail, every=0.05)
        children = psutil.Process(worker.pid).children(recursive=True)
        worker.send(signal.SIGKILL)

        wait_until(lambda: all(has_ended(child.pid) for child in children))
