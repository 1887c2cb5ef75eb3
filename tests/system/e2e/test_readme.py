"""Run the examples of the README, and the first ones of the guide's chapters, as printed."""

import json
import re
from base64 import b64decode
from functools import cache

import pytest

from lab.ports import ReservedPort
from tests.support.paths import ROOT
from tests.system.e2e.newcomer import DEFAULT_ADDRESS, Newcomer, blocks_of
from tq import Client

_, _, TASK, DEV, SEND, CLUSTER, CLIENT, DURABLE_TASK, SIGNAL, LIMIT, CELERY_SETTINGS = blocks_of("README.md")
REMINDERS = """
from mail import remind

first, second, other = remind.send("a@b.c"), remind.send("a@b.c"), remind.send("d@e.f")
first.result(), other.result()
print(second.id)
"""
CELERY_APP = """
from celery import Celery

app = Celery("shop")
{settings}

@app.task
def add(a, b):
    return a + b
"""


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    """Has saved the README's tasks and started its worker."""
    with Newcomer(tmp_path_factory.mktemp("readme")) as newcomer:
        for block in (TASK, DURABLE_TASK, LIMIT):
            newcomer.append(block)
        newcomer.start_dev(DEV.text)
        yield newcomer


@pytest.mark.parametrize("command", [SEND, SIGNAL], ids=["task", "durable task"])
def test_a_command_prints_what_its_comment_says(reader, command):
    assert reader.shell(command.text) == command.text.partition("  # ")[2]


def test_the_cluster_starts_serves_tq_admin_and_a_client_and_stops(tmp_path):
    status, stop = re.findall(r"`(tq-admin status ID|kill .*?)`", (ROOT / "README.md").read_text())
    status = status.replace("ID", "$(grep -Eom1 '[0-9a-f-]{36}' program.log)")
    files = {
        "config/trio.yaml": (ROOT / "config/trio.yaml").read_text(),
        "send.py": CLIENT.text,
        # Settings that a reader does not have would override the file.
        "typed.sh": f"unset ${{!TQ_*}}\n{CLUSTER.text}python send.py\n{status}\n{stop}\nwait",
    }
    (tmp_path / "config").mkdir()
    with Newcomer(tmp_path) as newcomer:
        free_port = cache(lambda _printed: str(newcomer.enter_context(ReservedPort()).number))
        for name, text in files.items():
            (tmp_path / name).write_text(with_other_ports(text, free_port))
        terminal = newcomer.start_program(["bash", "-e", "typed.sh"])
        assert terminal.wait() == 0, terminal.log_tail()

    output = terminal.log_path.read_text()
    assert all(word in output for word in ("n1", "n2", "n3", "leader", "follower", "echo")), output
    assert set(promised_by(CLIENT.text)) <= set(output.splitlines())


def with_other_ports(text, port_for):
    """Replace the cluster's ports, which are printed either in full or as in `638$n`."""

    def replace(found):
        if found[2] != "$n":
            return port_for(found[0])
        return "$((n == 1 ? {} : n == 2 ? {} : {}))".format(*(port_for(found[1] + n) for n in "123"))

    return re.sub(r"\b(638|738|808)(\d|\$n)", replace, text)


def test_the_limit_holds_only_the_second_task_of_a_recipient(reader):
    second_id = reader.python(REMINDERS).strip()

    with Client(reader.address) as client:
        second = client.get_task(second_id)
    assert second.status == "pending"
    assert "held by rate limit 'mail.remind'" in second.state_reason


def test_a_celery_application_runs_with_the_two_settings(reader, tmp_path):
    settings = CELERY_SETTINGS.text.replace(DEFAULT_ADDRESS, reader.address)
    (tmp_path / "shop.py").write_text(CELERY_APP.format(settings=settings))

    with Newcomer(tmp_path, reader.address) as celery_user:  # in a directory that --dev does not watch
        celery_user.start("celery -A shop worker --pool solo")
        assert celery_user.python("import shop; print(shop.add.delay(2, 3).get())") == "5\n"


def test_the_task_guide_begins_with_examples_that_work(reader):
    app, sender, *_ = blocks_of("docs/guide/tasks.md")

    assert app.text in TASK.text
    assert reader.python(sender.text).splitlines() == promised_by(sender.text)


def test_the_workflow_examples_print_what_their_comments_say(reader, tmp_path):
    tasks, chains, *_ = (block.text for block in blocks_of("docs/guide/workflows.md"))
    durable_task, signals, *_ = (block.text for block in blocks_of("docs/guide/durable-tasks.md"))
    (tmp_path / "flows.py").write_text(tasks + durable_task)

    with Newcomer(tmp_path, reader.address) as newcomer:
        newcomer.start("tq-worker flows:app")
        for example in (chains, signals):
            assert newcomer.python(example).splitlines() == promised_by(example)


def test_the_separate_broker_and_the_lower_level_examples_work(tmp_path):
    *_, broker, worker, admin, rest = (block.text for block in blocks_of("docs/installation.md"))
    blocking, awaited, *_ = (block.text for block in blocks_of("docs/reference/client.md"))
    submit, wait = rest.replace("\\\n", "").splitlines()

    with Newcomer(tmp_path) as newcomer:
        newcomer.start_broker(broker)
        newcomer.start(worker)
        submitted, listed, counted = map(newcomer.shell, admin.splitlines())
        by_rest = newcomer.curl(wait.replace("PUT-THE-ID-HERE", str(newcomer.curl(submit)["task_id"])))
        blocking = blocking.replace(",127.0.0.1:6380", "")  # another program may listen there
        assert newcomer.python(blocking).splitlines() == ["b'hello'", "1000"]
        assert newcomer.python(awaited).splitlines() == ["b'hello'"]

    assert "hi" in submitted
    assert "echo" in listed
    assert "completed" in listed
    assert counted.strip()
    assert by_rest["status"] == "completed"
    assert json.loads(b64decode(str(by_rest["result"]))) == {"hello": "there"}


def promised_by(example: str) -> list[str]:
    promised = re.findall(r"(?m)^ *print\(.*  # (.*)$", example)
    assert promised
    return promised
