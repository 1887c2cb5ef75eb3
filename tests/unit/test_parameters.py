"""Labelling arguments with the names that a function declares."""

import json
from functools import wraps

import msgpack
import pytest

from tq import App, Encryption
from tq.app.tasks.parameters import parameters_of
from tq.broker.engine.queries.arguments import summarize
from tq.model.limits import PARAMETERS_MAX
from tq.model.parameters import UNKNOWN, Parameters


def call(*args, **kwargs):
    return msgpack.packb([args, kwargs])


def as_json(document):
    return json.dumps(document).encode()


def decorated(function):
    return wraps(function)(lambda *args, **kwargs: None)


def order(order_id, note="", *, urgent=False): ...
def spread(first, *others): ...
def many(ids: list[int]): ...
def one(number: int): ...
def injected(session, order_id, note=""): ...


@pytest.mark.parametrize(
    ("function", "payload", "line"),
    [
        (order, call(7, "x"), "order_id=7, note='x'"),
        (order, call(7, urgent=True), "order_id=7, urgent=True"),
        (order, call(note="it's", order_id=None), 'note="it\'s", order_id=None'),
        (order, call({"a": [1.5]}, "two\nlines"), "order_id={'a': [1.5]}, note='two lines'"),
        (spread, call(1, 2, 3), "first=1, *others=[2, 3]"),
        (spread, call(1), "first=1"),
        (decorated(order), call(7, "x"), "order_id=7, note='x'"),
        (order, as_json([7, "x"]), "order_id=7, note='x'"),
        (order, as_json({"order_id": 7}), "order_id=7"),
        (order, as_json({"args": [7], "kwargs": {"note": "x"}}), "order_id=7, note='x'"),
        (order, as_json([[7], {}]), "order_id=7"),
        (one, as_json([7]), "number=7"),
        (one, as_json(7), "number=7"),
        (one, as_json({"field": 7}), "number={'field': 7}"),
        (many, as_json([7]), "ids=[7]"),
        (many, as_json([[7]]), "ids=[7]"),
    ],
)
def test_arguments_get_their_names(function, payload, line):
    assert summarize(payload, [parameters_of(function)]) == line


@pytest.mark.parametrize(
    ("function", "payload"),
    [
        (order, call(7, "x", "one too many")),
        (order, call(7, order_id=8)),
        (injected, call(7)),
        (decorated(injected), call(7, "x")),
        (order, as_json({"other": 7})),
        (order, as_json({"args": 7})),
        (order, b"plain text"),
    ],
)
def test_a_call_that_does_not_fit_gets_no_names(function, payload):
    assert summarize(payload, [parameters_of(function)]) == summarize(payload)


def test_several_signatures_must_agree():
    old, longer, swapped = Parameters(("a", "b")), Parameters(("a", "b", "c")), Parameters(("b", "a"))

    assert summarize(call(1, 2), [old, longer]) == "a=1, b=2"
    assert summarize(call(1, 2), [old, swapped]) == summarize(call(1, 2), [old, UNKNOWN]) == "1, 2"


def test_a_call_inside_an_envelope_is_found_by_its_key():
    declared = [Parameters(("a", "b"), call_key="body")]

    assert summarize(as_json({"body": [[1], {"b": 2}, {}], "headers": {}}), declared) == "a=1, b=2"
    assert summarize(as_json({"body_base64": ""}), declared) == '{"body_base64": ""}'


def test_an_app_declares_aliases_and_batch_items_but_not_raw_handlers():
    app = App()
    app.task(name="order", aliases=["old"])(order)
    app.handler("raw")(lambda payload: payload)
    app.batch(name="index", size=2, wait="1s")(many)
    declared = app.declared_parameters()

    assert (declared["old"], declared["raw"]) == (parameters_of(order), UNKNOWN)
    assert summarize(call(7), [declared["index"]]) == "ids[]=7"
    assert summarize(as_json({"id": 7}), [declared["index"]]) == "ids[]={'id': 7}"


def test_encrypted_arguments_stay_hidden():
    task = App(encryption=Encryption({"k1": bytes(32)})).task(name="order")(order)

    assert summarize(task.prepare(7).task.payload, [parameters_of(order)]) == "(encrypted with the key k1)"


def test_too_many_parameters_are_not_declared():
    names = ", ".join(f"p{number}" for number in range(PARAMETERS_MAX + 1))

    assert parameters_of(eval(f"lambda {names}: None")) == UNKNOWN
