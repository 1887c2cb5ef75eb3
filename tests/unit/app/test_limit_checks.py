from datetime import timedelta

import pytest

from tq import App, Breaker, Concurrency, Rate, RetryLater
from tq.app.hints import warn_once


@pytest.fixture(autouse=True)
def forget_warnings():
    warn_once.cache_clear()


def define(*options):
    app = App("nowhere.invalid:1")
    for number, each in enumerate(options):
        app.task(name=f"task{number}", **each)(lambda tenant, user: None)


@pytest.mark.parametrize(
    ("option", "first", "second", "is_warned"),
    [
        ("rate", Rate("2/s", name="api"), Rate("50/s", name="api"), True),
        ("rate", Rate("2/s", name="api"), ["9/s", Rate("2/s", name="api", burst=5)], True),
        ("rate", Rate("2/s", "{tenant}", name="api"), Rate("3/s", "{user}", name="api"), True),
        ("concurrency", 2, Concurrency(3, name="task0"), True),
        ("rate", Rate("2/s", name="api"), Rate("120/m", name="api", cost=3), False),
        ("rate", Rate("2/s", "free", name="api"), Rate("50/s", "paid", name="api"), False),
        ("rate", "2/s", "50/s", False),
    ],
)
def test_two_sizes_of_one_limit_are_reported(caplog, option, first, second, is_warned):
    define({option: first}, {option: second})

    assert ("in task 'task0', and each send resizes it" in caplog.text) == is_warned


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"rate": Rate("2/s", name="{tenant}")}, "write key='{tenant}'"),
        ({"breaker": Breaker(1, "1s", name="api-{tenant}")}, "not a template"),
        ({"concurrency": Concurrency(1, name="*")}, "not a pattern"),
    ],
)
def test_a_misleading_name_is_reported(caplog, options, text):
    define(options)

    assert text in caplog.text


@pytest.mark.parametrize("text", ["30s", "1h30m", "5 minutes", "30", 30, timedelta(seconds=30)])
def test_a_delay_in_place_of_the_message_of_retry_later_is_reported(caplog, text):
    RetryLater("503 from the vendor")
    RetryLater(text, after="30s")
    assert not caplog.text

    assert RetryLater(text).delay_ms == -1
    assert "write RetryLater(after=" in caplog.text
