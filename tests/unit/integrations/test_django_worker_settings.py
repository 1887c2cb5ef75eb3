"""The worker's reading of a Django project's settings."""

from pathlib import Path

import pytest

from tq import BadRequest
from tq.integrations.django.worker_settings import default_concurrency, sqlite_problems

IMMEDIATE = {"transaction_mode": "IMMEDIATE"}
MODE, TIMEOUT, SLOTS, FILE = '"IMMEDIATE"', 'set "timeout": 20', "TQ_CONCURRENCY = 1", "set NAME to a file"


def sqlite(name=Path("db.sqlite3"), engine="django.db.backends.sqlite3", **options):
    return {"ENGINE": engine, "NAME": name} | ({"OPTIONS": options} if options else {})


@pytest.mark.parametrize(
    ("database", "tasks_at_once", "remedies"),
    [
        (sqlite(), 4, [MODE, SLOTS]),
        (sqlite(), 1, [MODE]),
        (sqlite(transaction_mode="DEFERRED", timeout=20), 1, [MODE]),
        (sqlite(init_command="PRAGMA journal_mode=WAL"), 1, [MODE]),
        (sqlite(engine="django.contrib.gis.db.backends.spatialite"), 1, [MODE]),
        (sqlite(**IMMEDIATE), 1, []),
        (sqlite(transaction_mode="exclusive"), 1, []),
        (sqlite(**IMMEDIATE, timeout=0.5), 1, [TIMEOUT]),
        (sqlite(**IMMEDIATE, timeout=20), 2, [SLOTS]),
        (sqlite(":memory:"), 4, [FILE]),
        (sqlite("file::memory:?cache=shared"), 4, [FILE]),
        (sqlite("file:shop?cache=shared&mode=memory"), 4, [FILE]),
        (sqlite("file:cities.db?mode=ro"), 4, []),
        (sqlite("file:cities.db?immutable=1"), 4, []),
        ({"ENGINE": "django.db.backends.postgresql", "NAME": "sqlite"}, 4, []),
        ({}, 4, []),
    ],
)
def test_each_problem_names_its_database_and_its_remedy(database, tasks_at_once, remedies):
    problems = list(sqlite_problems({"default": {}, "reports": database}, tasks_at_once))

    for problem, remedy in zip(problems, remedies, strict=True):
        assert problem.startswith("DATABASES['reports'] ") and remedy in problem


@pytest.mark.parametrize("value", [None, 1, 10_000])
def test_a_valid_concurrency_is_kept(value):
    assert default_concurrency(value) == value


@pytest.mark.parametrize("value", [0, 10_001, True, 1.0, "1", "auto", []])
def test_an_invalid_concurrency_is_refused_with_its_limits(value):
    with pytest.raises(BadRequest, match=r"TQ_CONCURRENCY .* from 1 to 10,000"):
        default_concurrency(value)
