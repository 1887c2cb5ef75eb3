"""The programs of docs/integrations/typescript-applications.md, with the packed SDK outside the checkout."""

import os
import shutil

import httpx
import psutil
import pytest

from lab.builds import run
from lab.processes import TCP_ONLY, Process, broker_address
from tests.conformance.node import node, pack, path_with_broker
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.e2e.newcomer import blocks_of
from tq import Client

SOURCES = ROOT / "tests" / "interop" / "node"
INSTALL = ("npm", "install", "--no-audit", "--no-fund", "--prefer-offline")
*PROGRAMS, BUNDLE = blocks_of("docs/integrations/typescript-applications.md")
GUIDE = {block.text.partition("\n")[0].removeprefix("// "): block.text for block in PROGRAMS}
NO_TELEMETRY = {"NEXT_TELEMETRY_DISABLED": "1"}
NODE_REQUIRE = 'import { createRequire } from "node:module"; const require = createRequire(import.meta.url);'
"""OpenTelemetry's own SDK is CommonJS, so an ES module bundle of it needs this."""


@pytest.fixture(scope="module")
def tarball(tmp_path_factory):
    return pack(tmp_path_factory.mktemp("tarball"), tmp_path_factory.mktemp("source"))


@pytest.fixture(scope="module")
def project(tarball, tmp_path_factory):
    """It has @opentelemetry/api."""
    directory = write_programs(tmp_path_factory.mktemp("project"))
    run(*INSTALL, tarball, directory=directory)
    return directory


@pytest.fixture(scope="module")
def plain_project(tarball, tmp_path_factory):
    """It has only the SDK."""
    directory = write_programs(tmp_path_factory.mktemp("plain"))
    (directory / "package.json").write_text('{"type": "module"}')
    run(*INSTALL, tarball, directory=directory)
    assert not (directory / "node_modules" / "@opentelemetry").exists()
    return directory


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("broker"), *TCP_ONLY) as broker:
        yield broker_address(broker)


@pytest.fixture
def start(address, tmp_path):
    def start(directory, program, *arguments):
        env = {"TQ_BROKER_ADDR": address, "PORT": "0", **NO_TELEMETRY}
        log_path = tmp_path / f"{os.path.basename(program)}.log"
        return Process([node(), program, *arguments], log_path=log_path, env=env, directory=directory)

    return start


def write_programs(directory):
    for name, text in GUIDE.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return shutil.copytree(SOURCES, directory, dirs_exist_ok=True)


def post(server, path, **options):
    def port():
        assert server.is_running, server.log_tail()
        sockets = psutil.Process(server.pid).net_connections()
        return next((each.laddr.port for each in sockets if each.status == psutil.CONN_LISTEN), None)

    url = f"http://127.0.0.1:{wait_until(port, what=server.log_tail)}{path}"
    response = httpx.post(url, trust_env=False, timeout=DEADLINE_S, **options)
    assert response.is_success, server.log_tail()
    return response.json()


def test_vitest_runs_the_test_and_nothing_is_left(project, tmp_path):
    directory, temporary = tmp_path / "project", tmp_path / "tmp"
    for each in (directory, temporary):
        each.mkdir()
    for name in ("tasks.js", "tasks.test.js"):
        (directory / name).write_text(GUIDE[name])
    (directory / "node_modules").symlink_to(project / "node_modules")
    env = {"PATH": path_with_broker(), "TMPDIR": str(temporary), "NO_COLOR": "1"}

    for pool in ("forks", "threads"):
        report = run(
            project / "node_modules/.bin/vitest", "run", "--pool", pool, directory=directory, env=env
        )
        assert "Tests  1 passed" in report
    assert list(temporary.glob("tq-test-*")) == []


def test_an_express_server_finishes_its_task_and_exits_on_sigterm(project, start, address):
    with start(project, "server.js") as server, Client(address) as client:
        task_id = post(server, "/greet/Slow")["id"]
        server.wait_for_event("slow")

        server.terminate()

        assert server.wait() == 0
        assert client.get_task(task_id).status == "completed"


@pytest.mark.parametrize("bundler", ["--turbopack", "--webpack"])
def test_a_production_build_of_next_reads_the_stream_of_a_retried_task(bundler, project, start):
    program = project / "node_modules/next/dist/bin/next"
    run(node(), program, "build", bundler, directory=project, env=NO_TELEMETRY)

    with start(project, "worker.js"), start(project, program, "start", "--hostname", "127.0.0.1") as server:
        assert post(server, "/greet", json={"name": "Ann"}) == "Hello, Ann"


@pytest.mark.parametrize("installed", ["project", "plain_project"])
@pytest.mark.parametrize("command", BUNDLE.text.splitlines(), ids=["esm", "cjs"])
def test_a_bundle_runs_without_node_modules(command, installed, project, start, address, request, tmp_path):
    source = request.getfixturevalue(installed)
    program, *arguments = command.split()
    run(project / "node_modules/.bin" / program, *arguments, directory=source)
    bundle = shutil.copy(source / command.rpartition("=")[2], tmp_path)

    with start(tmp_path, bundle) as worker, Client(address) as client:
        worker.wait_for_event("ready")
        task_id = client.submit_task("greet", b'{"name": "Ann"}')

        assert b"Hello, Ann" in client.wait_for_result(task_id, timeout=DEADLINE_S)
        assert worker.stop() == 0


@pytest.mark.parametrize(
    ("name", "flags"),
    [("traced.mjs", ["--format=esm", f"--banner:js={NODE_REQUIRE}"]), ("traced.cjs", ["--format=cjs"])],
    ids=["esm", "cjs"],
)
def test_a_trace_continues_in_a_bundle(name, flags, project, address, tmp_path):
    options = ("--bundle", "--platform=node", f"--outfile={tmp_path / name}", *flags)
    run(project / "node_modules/.bin/esbuild", "traced.js", *options, directory=project)

    assert run(node(), name, directory=tmp_path, env={"TQ_BROKER_ADDR": address}) == "true\n"
