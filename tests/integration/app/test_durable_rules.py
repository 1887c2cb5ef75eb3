"""Run the wrong and the right program of each rule in docs/guide/durable-tasks.md as printed."""

import asyncio
import re
import sqlite3
from contextlib import closing, suppress
from textwrap import indent
from uuid import uuid4

import pytest

import tq
from tests.static.sources import ROOT

CHAPTER = (ROOT / "docs/guide/durable-tasks.md").read_text()
RULES = {
    heading: dict(re.findall(r"(?s)```python\n# (Wrong|Right)\n(.*?)```", text))
    for heading, text in re.findall(r"(?ms)^### ([^\n]+)\n(.*?)(?=^##)", CHAPTER)
}


class Provider:
    """Charges a card once for each key, and loses its first reply."""

    def __init__(self, effects):
        self._effects = effects
        self._keys = []

    def charge(self, order_id, idempotency_key=None):
        if idempotency_key is None or idempotency_key not in self._keys:
            self._effects("charge")
        self._keys.append(idempotency_key)
        if len(self._keys) == 1:
            raise ConnectionError("the reply was lost")


@pytest.fixture
def db():
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as connection:
        connection.execute("CREATE TABLE orders (id)")
        yield connection


@pytest.fixture
def start(deploys, effects, db):
    """Return a function that starts one program of a rule, and runs it until it waits."""
    task = deploys.children.task
    names = {
        "asyncio": asyncio,
        "tq": tq,
        "suppress": suppress,
        "uuid4": uuid4,
        "connect": lambda: db,
        "INSERT": "INSERT INTO orders VALUES (7)",
        "store_rows": lambda rows: [effects(each) for each in rows],
        "ship": lambda order_id: effects.failing("ship"),
        "refund": lambda order_id: effects("refund"),
        "order_id": 7,
        "provider": Provider(effects),
        "charge_card": lambda order_id: effects("charge"),
        "create_invoice": lambda number: effects("invoice"),
        "reserve_stock": lambda order_id: effects("reserve"),
        "release_stock": task(name="release")(lambda order_id: effects("release")),
        "send_receipt": task(name="receipt")(lambda order_id: effects("receipt")),
        "resize": lambda path: f"small {path}",
        "store": lambda image: effects(image),
    }

    def start(rule, which):
        body = RULES[rule][which]
        keyword = "async def" if "await " in body else "def"
        exec(f"{keyword} code(ctx):\n    db = connect()\n{indent(body, '    ')}", names)  # noqa: S102
        return deploys.start(names["code"])

    return start


RIGHT_EFFECTS = {
    "Put every effect in a step": ["charge"],
    "Read changing values in a step": ["invoice"],
    "Return what a step produces": ["row"],
    "Commit inside a step": [],
    "Send without waiting": ["receipt"],
    "Make each step safe to repeat": ["charge"],
    "Let tq retry a step": ["charge"],
    "Say what follows a handled failure": ["charge", "refund", "ship"],
    "In a branch, work and emit inside a step": [],
    "Give each item's step its own name": ["small back.jpg", "small front.jpg"],
    "Limit a wait with its own timeout": [],
    "Undo work with a compensation": ["reserve"],
}


def test_each_rule_has_both_programs_and_is_tested():
    assert {rule: list(programs) for rule, programs in RULES.items()} == {
        rule: ["Wrong", "Right"] for rule in RIGHT_EFFECTS
    }


@pytest.mark.parametrize("rule", RIGHT_EFFECTS)
def test_the_right_program_has_each_effect_once(tq_app, start, effects, rule):
    handle = start(rule, "Right")
    if "shipped" in RULES[rule]["Right"]:
        handle.signal("shipped")
    tq_app.run_for("1m")

    assert handle.status() == ("dead_letter" if "Fatal" in RULES[rule]["Right"] else "completed")
    assert sorted(effects) == RIGHT_EFFECTS[rule]


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        ("Read changing values in a step", "step 'invoice' was saved for other arguments"),
        ("Send without waiting", "so every replay would do that again"),
        ("In a branch, work and emit inside a step", "is emitted outside steps"),
    ],
)
def test_a_wrong_program_is_parked_before_it_repeats_an_effect(deploys, start, effects, rule, reason):
    start(rule, "Wrong")
    deploys.wake("shipped")

    assert reason in deploys.cause
    assert effects == RIGHT_EFFECTS[rule]


def test_an_effect_outside_a_step_is_repeated_unnoticed(deploys, start, effects):
    handle = start("Put every effect in a step", "Wrong")
    assert effects == ["charge"]
    deploys.wake("shipped")

    assert (handle.status(), effects[:2]) == ("completed", ["charge", "charge"])


def test_an_iterator_that_a_step_has_advanced_starts_over(deploys, start, effects):
    start("Return what a step produces", "Wrong")
    deploys.wake("shipped")

    assert effects == ["header", "row"]


@pytest.mark.parametrize(
    ("which", "status", "rows"), [("Wrong", "dead_letter", 0), ("Right", "completed", 1)]
)
def test_only_a_step_that_commits_is_saved(start, db, which, status, rows):
    handle = start("Commit inside a step", which)

    assert (handle.status(), db.execute("SELECT count(*) FROM orders").fetchone()) == (status, (rows,))


def test_a_bare_raise_after_a_refund_parks_the_task(deploys, start, effects):
    start("Say what follows a handled failure", "Wrong")

    assert "may have been undone" in deploys.cause
    assert effects == ["charge", "ship", "refund"]


@pytest.mark.parametrize("rule", ["Make each step safe to repeat", "Let tq retry a step"])
def test_a_step_without_a_fixed_key_charges_twice(tq_app, start, effects, rule):
    tq_app.finish(start(rule, "Wrong"))

    assert effects == ["charge", "charge"]


def test_branches_that_share_a_name_make_a_dead_letter(start):
    task = start("Give each item's step its own name", "Wrong").info()

    assert task.status == "dead_letter"
    assert "'store'" in task.error


def test_an_asyncio_timer_parks_the_task_at_the_wait(deploys, start):
    start("Limit a wait with its own timeout", "Wrong")

    assert "because a wait ends the run and its timers" in deploys.cause


def test_the_timeout_of_a_wait_fires(tq_app, start):
    handle = start("Limit a wait with its own timeout", "Right")
    tq_app.run_for("1h")

    assert "did not arrive within 1h" in handle.info().error


def test_a_finally_block_releases_the_stock_of_an_open_order(start, effects):
    handle = start("Undo work with a compensation", "Wrong")

    assert (handle.status(), effects) == ("blocked", ["reserve", "release"])


def test_a_compensation_releases_the_stock_only_after_a_cancel(tq_app, start, effects):
    handle = start("Undo work with a compensation", "Right")
    assert effects == ["reserve"]
    handle.cancel()
    tq_app.drain()

    assert effects == ["reserve", "release"]
