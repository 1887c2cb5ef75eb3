"""The README's commands, the demo, the fixtures and the integrations work, and the rest is refused."""

import os
import re
import shutil
import socket
from urllib.parse import urljoin
from urllib.request import urlopen

import psutil
import pytest

from lab.ports import LOOPBACK, ReservedPort
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tests.system.e2e.newcomer import blocks_of
from tests.system.windows.wine import Console, run

_, _, TASK, DEV, SEND, _, _, DURABLE_TASK, SIGNAL, *_ = (block.text for block in blocks_of("README.md"))
CLUSTER_NODE = (
    f"tq-broker --host {LOOPBACK} --port 0 --raft-enabled --node-id a --raft-secret {'s' * 32}"
    " --raft-bind {own} --raft-advertise {own} --raft-peers b={peer}"
)
CELERY_APP = """
import os
from celery import Celery

url = "tq://" + os.environ["TQ_BROKER_ADDR"]
app = Celery("shop", broker=url, backend=url)
app.conf.task_default_queue = "shop"

@app.task
def add(a, b):
    return a + b
"""


def test_the_quick_start_works_in_cmd(tmp_path):
    with ReservedPort() as tcp, ReservedPort() as rest:  # Windows' servers do not set SO_REUSEADDR
        env = {"TQ_BROKER_ADDR": tcp.address, "TQ_REST_PORT": str(rest.number)}

    def prints_its_comment(command):
        (tmp_path / "typed.bat").write_text(f"@{command}")
        assert run("cmd", "/c", "typed.bat", directory=tmp_path, env=env) == command.partition("  # ")[2]

    (tmp_path / "mail.py").write_text(TASK)
    with Console(*DEV.split(), directory=tmp_path, env=env) as dev:
        dev.wait_for_event("ready")
        prints_its_comment(SEND)
        with urlopen(f"http://{rest.address}/", timeout=DEADLINE_S) as page:
            script = re.search(r'src="(.+?\.js)"', page.read().decode())[1]
        with urlopen(urljoin(page.url, script), timeout=DEADLINE_S) as response:
            assert response.headers.get_content_type() == "text/javascript"

        (tmp_path / "mail.py").write_text(TASK + DURABLE_TASK)
        dev.wait_for_events("ready", 2)
        prints_its_comment(SIGNAL)

    assert dev.wait() == 0, dev.log_tail()
    assert "Traceback" not in dev.log_path.read_text()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((LOOPBACK, tcp.number))


def test_dev_exits_and_starts_again_after_the_process_that_runs_its_broker_is_killed(tmp_path):
    with ReservedPort() as tcp:
        place = {"directory": tmp_path, "env": {"TQ_BROKER_ADDR": tcp.address, "TQ_REST_PORT": "0"}}
    (tmp_path / "mail.py").write_text(TASK)

    with Console(*DEV.split(), **place) as dev:
        dev.wait_for_event("ready")
        # Wine detaches its processes from their parents.
        own = [each for each in psutil.process_iter(["cwd"]) if each.info["cwd"] == str(tmp_path)]
        (parent,) = [each for each in own if re.search(r"(?s) -c .*tq\.broker", " ".join(each.cmdline()))]
        parent.kill()
        dev.wait_for_event("broker_exited")
        assert dev.wait() != 0

    with Console(*DEV.split(), **place) as again:
        again.wait_for_event("ready")


def test_the_demo_verifies_every_result():
    output = run("python", "-m", "examples.demo")

    assert "Windows cannot run a cluster" in output
    assert " 0 lost, 0 wrong" in output


def test_sending_tq_admin_and_the_fixtures_work(address, tmp_path):
    shutil.copy(ROOT / "tests/system/app/platforms/scenarios.py", tmp_path)

    output = run(
        "python", "-m", "pytest", "scenarios.py", directory=tmp_path, env={"TQ_BROKER_ADDR": address}
    )

    assert " passed" in output and "skipped" not in output


def test_a_celery_application_is_sent_to_celerys_own_worker(address, tmp_path):
    (tmp_path / "shop.py").write_text(CELERY_APP)
    place = {"directory": tmp_path, "env": {"TQ_BROKER_ADDR": address}}

    assert "run `celery worker --pool solo`" in run("tq-worker", "shop:app", exit_code=2, **place)
    with Console("python", "-m", "celery", "-A", "shop", "worker", "--pool", "solo", **place):
        assert run("python", "-c", "import shop; print(shop.add.delay(2, 3).get())", **place) == "5\n"


@pytest.mark.parametrize(
    ("command", "exit_code", "advice"),
    [
        ("tq-worker --init", 2, "leave it out"),
        ("tq-admin init cluster --nodes a,b,c", 1, "run it in WSL"),
        (CLUSTER_NODE, 2, "run a single broker"),
    ],
)
def test_what_needs_posix_is_refused_with_advice(command, exit_code, advice, address, tmp_path):
    with ReservedPort() as own, ReservedPort() as peer:
        words = command.format(own=own.address, peer=peer.address).split()
        output = run(*words, directory=tmp_path, env={"TQ_BROKER_ADDR": address}, exit_code=exit_code)

    assert f"is not supported on Windows; {advice}" in output
    assert not os.listdir(tmp_path)
