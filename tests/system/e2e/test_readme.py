"""Run the examples of the README, and the first ones of the guides, as printed."""

from __future__ import annotations

import json
import re
from base64 import b64decode

import pytest

from tests.system.e2e.newcomer import DEFAULT_ADDRESS, Newcomer, blocks_of
from tq import Client

_INSTALL, TASK, DEV, SEND, DURABLE_TASK, SIGNAL, LIMIT, CELERY_SETTINGS, _TYPESCRIPT = blocks_of("README.md")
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
    app, sender, *_ = blocks_of("docs/guides/tasks.md")

    assert app.text in TASK.text
    assert reader.python(sender.text).splitlines() == promised_by(sender.text)


def test_the_workflow_examples_print_what_their_comments_say(reader, tmp_path):
    tasks, chains, *_ = (block.text for block in blocks_of("docs/guides/workflows.md"))
    durable_task, signals, *_ = (block.text for block in blocks_of("docs/durable/durable-tasks.md"))
    (tmp_path / "flows.py").write_text(tasks + durable_task)

    with Newcomer(tmp_path, reader.address) as newcomer:
        newcomer.start("tq-worker flows:app --concurrency auto")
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
    promised = re.findall(r"(?m)^print\(.*  # (.*)$", example)
    assert promised
    return promised
