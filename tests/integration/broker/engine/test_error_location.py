"""Dead letters are grouped by where their error was raised."""

import pytest

from tests.integration.broker.engine.failing import fail
from tests.integration.broker.engine.harness import spec
from tq.broker.engine.queries.error_location import error_location
from tq.messages import GroupDeadLetters, RetryMany
from tq.worker.results import error_text

SITE = "/venv/lib/python3.12/site-packages"


def charge(order):
    customer = order["customer_id"]
    return customer, order["currency"]


def error_of(order):
    with pytest.raises(KeyError) as raised:
        charge(order)
    return error_text(raised.value).replace("{", "{{").replace("}", "}}")


async def test_one_error_type_from_two_lines_forms_two_groups(engine):
    line = charge.__code__.co_firstlineno

    await fail(engine, spec(), spec(), error=error_of({}))
    await fail(engine, spec(), error=error_of({"customer_id": 7}))
    groups = (await engine.call(GroupDeadLetters())).groups
    assert [(group.tasks, group.error, group.location) for group in groups] == [
        (2, "fatal: KeyError: 'customer_id'", f"test_error_location.py:{line + 1} in charge"),
        (1, "fatal: KeyError: 'currency'", f"test_error_location.py:{line + 2} in charge"),
    ]
    assert (await engine.call(RetryMany(fingerprint=groups[1].fingerprint))).done == 1


@pytest.mark.parametrize(
    ("paths", "expected"),
    [
        ([], ""),
        (["/srv/41/tasks.py", "/srv/41/billing.py"], "billing.py:2 in run"),
        (["/srv/tasks.py", f"{SITE}/httpx/_api.py", "/usr/lib/python3.12/ssl.py"], "tasks.py:1 in run"),
        (["/srv/tasks.py", "<frozen os>"], "tasks.py:1 in run"),
        ([f"{SITE}/shop/tasks.py", f"{SITE}/shop/pay.py", f"{SITE}/httpx/_api.py"], "pay.py:2 in run"),
        (["C:\\shop\\tasks.py", "C:\\Python\\Lib\\ssl.py"], "tasks.py:1 in run"),
        (["/srv/\x1btasks.py"], "tasks.py:1 in run"),
    ],
)
def test_the_location_is_the_innermost_application_frame(paths, expected):
    frames = "".join(f'  File "{path}", line {line}, in run\n    x()\n' for line, path in enumerate(paths, 1))

    assert error_location(f"OSError\n\nTraceback (most recent call last):\n{frames}OSError") == expected
