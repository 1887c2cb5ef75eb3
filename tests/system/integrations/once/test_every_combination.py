"""The contract and every fault, with each framework and database. `make test-all` runs a sample."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import copy_context

import pytest
from sqlalchemy import text

from tests.support.waiting import DEADLINE_S
from tests.system.integrations.once.contract import ServerContract, SqlAlchemyContract
from tests.system.integrations.once.databases import DRIVERS, query
from tests.system.integrations.once.scenarios import check_django_cases, check_fault, freeze, kill, restore

everywhere = pytest.mark.parametrize("database", DRIVERS)
on_servers = pytest.mark.parametrize("database", ["postgresql", "mysql"])


@on_servers
class TestContract(SqlAlchemyContract):
    pass


@pytest.mark.parametrize("database", ["mysql"])
class TestServerContract(ServerContract):
    pass


@on_servers
@pytest.mark.parametrize(
    "scope", [lambda db: nullcontext(), lambda db: db.savepoint()], ids=["plain", "savepoint"]
)
def test_the_victim_of_a_deadlock_uses_no_retry(tq_app, shop, url, scope):
    query(url, "DROP TABLE IF EXISTS locks", "CREATE TABLE locks (id INT PRIMARY KEY, n INT)")
    query(url, "INSERT INTO locks VALUES (1, 0), (2, 0)")
    both, calls = threading.Barrier(2), []

    def transfer(db, *ids):
        calls.append(ids)
        with scope(db):
            for each in ids:
                db.session.execute(text("UPDATE locks SET n = n + 1 WHERE id = :id"), {"id": each})
                if each == ids[0] and calls.count(ids) == 1:
                    both.wait(DEADLINE_S)

    def bill():
        with ThreadPoolExecutor() as pool:
            other = pool.submit(copy_context().run, shop.step, "back", transfer, 2, 1)
            shop.step("forth", transfer, 1, 2)
            other.result()

    shop.app.task(name="bill")(bill).send()
    tq_app.drain(raise_on_failure=True)

    assert len(calls) > 2
    assert query(url, "SELECT n FROM locks") == [2, 2]


@pytest.mark.parametrize("database", ["mysql", "sqlite"])
def test_django_keeps_the_contract(url, tmp_path):
    check_django_cases(url, tmp_path)


@everywhere
@pytest.mark.parametrize("framework", ["sqlalchemy", "django"])
@pytest.mark.parametrize("fault", [kill, freeze, restore])
def test_a_write_and_its_task_happen_once_where_a_plain_step_doubles(fault, framework, url, tmp_path):
    check_fault(fault, framework, url, tmp_path)
