"""`tq-admin` warns about names that nothing has, and `health` about work that needs attention."""

import pytest

from tests.support.admin import Admin
from tq import Client, Concurrency
from tq.admin.names import closest
from tq.messages import Register
from tq.model import ids
from tq.testing.memory_broker import MemoryBroker

PURGE = "purge --status completed --older-than 1d --yes"
FILTERS = ("list", "search", "dead-letters", "retry-all --yes", PURGE)
SCHEDULE = "schedules set nightly --every 1d"
OF_QUEUE = (
    *(f"{command} --queue" for command in (*FILTERS, "limits set --concurrency 9")),
    *(f"{command} --type docs.summarize --queue" for command in ("submit", SCHEDULE)),
    "pause",
    "resume",
)
OF_TYPE = [
    f"{command} --type" for command in (*FILTERS, "history", "submit", SCHEDULE, "limits set --concurrency 9")
]
CASES = [
    *((command, "llm", "lmm") for command in OF_QUEUE),
    *((command, "docs.summarize", "docs.sumarize") for command in OF_TYPE),
    ("limits set --concurrency 9 --name", "vendor", "vendro"),
    ("limits reopen --name", "vendor", "vendro"),
    ("limits clear --queue", "llm", "lmm"),
]


@pytest.fixture
def client():
    with MemoryBroker() as broker, Client(broker.address) as client:
        client.submit_task("docs.summarize", b"", queue="llm", concurrency=Concurrency(1, name="vendor"))
        client.set_limit(queue="llm", concurrency=5)
        client.admin = Admin(broker.address)
        yield client


@pytest.mark.parametrize(("command", "name", "typo"), CASES)
def test_a_mistyped_name_gets_a_suggestion_and_the_right_one_no_warning(client, command, name, typo):
    wrong, right = (client.admin.run(*command.split(), each) for each in (typo, name))

    assert (wrong.exit_code, right.exit_code) == (0, 0)
    assert repr(typo) in wrong.errors and f"did you mean {name!r}?" in wrong.errors
    assert "warning" not in right.errors


def test_names_that_only_a_worker_has_are_known(client):
    client.call(Register(ids.new_id(), "w1", ("idle",), ("docs.index",), 1))
    assert client.admin.run("submit", "--queue", "idle", "--type", "docs.index").errors == ""
    client.call(Register(ids.new_id(), "w2", ("idle",), ("*",), 1))
    assert client.admin.run("submit", "--queue", "idle", "--type", "for.the_fallback").errors == ""


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("charge", "shop.tasks.charge"),
        ("billing.task.charge", "billing.tasks.charge"),
        ("MAIL", "mail"),
        ("shop.tasks.ship", None),
    ],
)
def test_suggestions_compare_functions_and_then_modules(name, meant):
    assert closest(name, ["shop.tasks.charge", "billing.tasks.charge", "mail"]) == meant


def test_health_shows_warnings_and_still_passes(client):
    assert client.admin.document("health")["warnings"] == ["1 pending task, and no worker is connected"]
    client.call(Register(ids.new_id(), "w1", ("default",), ("other",), 1))
    assert "no connected worker serves docs.summarize on queue llm" in client.admin.run("health").out

    client.pause_queue("llm", "upgrade")
    done = client.admin.run("health", "--strict")

    assert done.exit_code == 0 and "queue llm is paused (upgrade) with 1 pending task" in done.out
