"""Every unambiguous spelling of a value is accepted."""

import pytest

from tq import BadRequest, State
from tq.model.parsing import duration_ms, parse_address, parse_bool, parse_priority, parse_status, to_epoch_ms
from tq.model.urls import parse_redis_url


@pytest.mark.parametrize(
    ("parse", "spellings", "expected"),
    [
        (
            duration_ms,
            ["90min", "1 Hour, 30 minutes", "1h and 30m", "5400sec", "PT1H30M", " 1.5 hrs "],
            5_400_000,
        ),
        (duration_ms, ["1 day", "P1D"], 86_400_000),
        (
            to_epoch_ms,
            ["1970-01-02 01:00:00 +0100", "1970-01-02t00:00z", " 1970-01-02 00:00 UTC"],
            86_400_000,
        ),
        (parse_priority, [200, "200", " High "], 200),
        (parse_status, ["InProgress", "in-progress", "RUNNING", State.IN_PROGRESS], 4),
        (parse_bool, [True, "True", "YES", 1], True),
        (parse_bool, [False, "off", "0"], False),
    ],
)
def test_spellings_give_the_same_value(parse, spellings, expected) -> None:
    assert {parse(each, "field") for each in spellings} == {expected}


@pytest.mark.parametrize(
    ("parse", "value"),
    [
        (duration_ms, "1 month"),
        (duration_ms, "P1M"),
        (duration_ms, "P"),
        (duration_ms, "1,5h"),
        (to_epoch_ms, "2030-01-02 09:00"),
        (parse_priority, "256"),
        (parse_priority, True),
        (parse_status, "done"),
        (parse_bool, ""),
    ],
)
def test_ambiguous_or_invalid_value_names_the_field(parse, value) -> None:
    with pytest.raises(BadRequest, match="^field is"):
        parse(value, "field")


def test_address_may_be_a_url() -> None:
    assert parse_address(" TQ://host:7000/ ") == ("host", 7000)


def test_redis_socket_url_keeps_its_slashes() -> None:
    assert parse_redis_url("unix:///run/redis.sock?db=1&x=2") == ("unix:///run/redis.sock?db=1", ("x",))
