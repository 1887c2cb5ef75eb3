"""Django's `once` on the database at ONCE_URL. `scenarios` runs this module in a new process."""

import asyncio
import os

import pytest
from asgiref.sync import sync_to_async
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connections, transaction
from django.test import TestCase as DjangoCase
from django.test import modify_settings
from sqlalchemy import make_url

from tests.system.integrations.once.contract import Contract, ServerContract, assert_refused, new_app, write
from tests.system.integrations.once.databases import CommitCutter, entries, query, reset
from tests.system.integrations.once.django_shop import ALIAS, Shop, configure
from tq.integrations.django import once

URL = make_url(os.environ["ONCE_URL"])


@pytest.fixture
def url():
    return URL


@pytest.fixture(scope="module")
def proxy():
    reset(URL)
    with CommitCutter(URL).running() as proxy:
        configure(proxy.url)
        Shop(new_app()).migrate()
        yield proxy


@pytest.fixture
def shop(tq_app, proxy):
    query(URL, "DELETE FROM entries", "DELETE FROM tq_once", "DELETE FROM tq_outbox_outboxtask")
    yield Shop(new_app())
    connections.close_all()
    asyncio.run(sync_to_async(connections.close_all)())


class TestContract(Contract):
    outbox_table = "tq_outbox_outboxtask"


class TestServerContract(ServerContract):
    __test__ = URL.drivername != "sqlite"


def in_atomic(shop):
    with transaction.atomic(ALIAS):
        shop.step("record", write)


async def on_the_loop(shop):
    shop.step("record", write)


def marked_for_rollback(shop):
    shop.step("record", lambda db: write(db) and transaction.set_rollback(True, ALIAS))


def without_outbox(shop):
    receipt = new_app().task(name="receipt")(lambda: None)
    with modify_settings(INSTALLED_APPS={"remove": "tq.integrations.django.outbox"}):
        shop.step("record", lambda db: write(db) and db.send(receipt))


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (in_atomic, "inside another"),
        (on_the_loop, "once.astep"),
        (lambda _: once.astep("record", asyncio.sleep, 0), "plain function"),
        (marked_for_rollback, "must not commit"),
        (without_outbox, "would lose this task"),
    ],
)
def test_misuse_is_refused(tq_app, shop, call, problem):
    assert_refused(tq_app, URL, shop.app.task(name="bill")(lambda: call(shop)).send(), problem)


def test_a_step_may_run_in_the_transaction_of_a_test(tq_app, shop):
    class Case(DjangoCase):  # pytest-django wraps each test in such a class
        databases = (ALIAS,)

    Case.setUpClass()
    try:
        assert tq_app.finish(shop.app.task(name="bill")(lambda: shop.step("record", write)).send()) == "paid"
    finally:
        Case.tearDownClass()
        Case.doClassCleanups()
    assert entries(URL) == []


def test_the_table_belongs_to_an_application_of_its_own(shop):
    call_command("makemigrations", "tq_once", "--check", "--dry-run")
    with (
        modify_settings(INSTALLED_APPS={"remove": once.__name__}),
        pytest.raises(ImproperlyConfigured, match="INSTALLED_APPS"),
    ):
        shop.step("record", write)
