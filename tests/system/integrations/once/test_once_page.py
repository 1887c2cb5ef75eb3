"""The code of the guide "Do it once" runs as printed."""

import re
import sys
from types import ModuleType

import pytest
from sqlalchemy import select

from lab.processes import Process
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S

BLOCKS = re.findall(r"```python\n(.*?)```", (ROOT / "docs/how-to/do-it-once.md").read_text(), re.DOTALL)
DJANGO_PROJECT = """
import django, pytest
from django.conf import settings
from django.core.management import call_command

INSTALLED_APPS = ["tq.integrations.django", "shop"]
{settings}
database = dict(ENGINE="django.db.backends.sqlite3", NAME="shop.db")
settings.configure(INSTALLED_APPS=INSTALLED_APPS, DATABASES=dict(default=database))
django.setup()
call_command("migrate", run_syncdb=True)
{tasks}

def test_top_up(tq_app):
    account = Account.objects.create(cents=1)
    tq_app.finish(top_up.send(account.id, 5))
    assert Account.objects.get().cents == 6
"""
DJANGO_MODELS = (
    "from django.db import models\nclass Account(models.Model):\n    cents = models.IntegerField()\n"
)


@pytest.fixture
def charges():
    return {}


@pytest.fixture
def page(tq_app, tmp_path, monkeypatch, charges):
    def charge(user, idempotency_key):
        if idempotency_key not in charges:
            charges[idempotency_key] = f"charge {len(charges)}"
            raise TimeoutError("the card was charged, but the reply was lost")
        return charges[idempotency_key]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "provider", provider := ModuleType("provider"))
    monkeypatch.setitem(sys.modules, "page", page := ModuleType("page"))
    provider.charge = charge
    exec("\n".join(each for each in BLOCKS if "django" not in each), vars(page))  # noqa: S102
    yield page
    page.engine.dispose()


def test_a_repeated_webhook_sends_one_task(page):
    assert page.on_webhook(7).id == page.on_webhook(7).id != page.on_webhook(8).id


def test_three_months_are_three_charges(tq_app, page, charges):
    tq_app.finish(page.subscription.send(1))

    assert len(charges) == 3


def test_a_bill_has_one_charge_one_payment_and_one_receipt(tq_app, page, charges):
    tq_app.finish(page.bill.send(1))

    with page.Session() as session:
        assert session.scalars(select(page.Payment.charge_id)).all() == [*charges.values()] == ["charge 0"]
    assert [each.args for each in tq_app.tasks(page.send_receipt)] == [("charge 0",)]
    assert page.prune_once() == 0


def test_the_tasks_of_one_key_share_their_state_in_order(tq_app, page):
    (example,) = re.findall(
        r"```python\n(account =.*?)```", (ROOT / "docs/migrating.md").read_text(), re.DOTALL
    )
    deposits = []

    def add(_, key, cents):
        if page.tq.current().attempt == 1:
            raise ConnectionError
        deposits.append(cents)

    page.add, page.read_balance = add, lambda _: sum(deposits)
    exec(example, vars(page))  # noqa: S102
    page.deposit.send_many([("ada", 1), ("ada", 2)])

    assert tq_app.finish(page.statement.send("ada")) == "ada has 3 cents"


def test_the_django_task_writes(tmp_path):
    settings, tasks = (each for each in BLOCKS if "django" in each)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/models.py").write_text(DJANGO_MODELS)
    (tmp_path / "test_shop.py").write_text(DJANGO_PROJECT.format(settings=settings, tasks=tasks))
    command = (sys.executable, "-m", "pytest", "-p", "tq.testing")
    env = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    with Process(command, log_path=tmp_path / "log", env=env, directory=tmp_path) as process:
        assert process.wait(DEADLINE_S) == 0, process.log_tail()
