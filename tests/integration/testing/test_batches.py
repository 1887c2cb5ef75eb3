"""What a batch handler receives, and what becomes of each item."""

import asyncio
import json
import logging
import os
from dataclasses import dataclass

import pydantic
import pytest

from tq import (
    App,
    BadRequest,
    Breaker,
    Concurrency,
    Encryption,
    Fatal,
    RetryLater,
    Snooze,
    TaskFailed,
    current,
    group,
)


@dataclass
class Doc:
    id: int


class Row(pydantic.BaseModel):
    id: int


@pytest.fixture
def app():
    return App()


@pytest.fixture
def calls():
    return []


def test_items_arrive_typed_in_batches_and_each_gets_its_own_result(tq_app, app, calls):
    @app.batch(size=3, wait="1s")
    def index(docs: list[Doc]) -> list[Row]:
        calls.append([doc.id for doc in docs])
        return [Row(id=doc.id * 10) for doc in docs]

    handles = [index.send(Doc(number)) for number in range(4)]
    assert len(tq_app.drain()) == 4
    assert calls == [[0, 1, 2], [3]]
    assert [handle.result() for handle in handles] == [Row(id=number * 10) for number in range(4)]
    tq_app.assert_done(index, Doc(3))
    assert index([Doc(7)]) == [Row(id=70)]


def test_an_exception_in_the_list_decides_only_its_item(tq_app, app):
    outcomes = [ValueError("bad"), Fatal("never"), RetryLater(after="1m"), Snooze("1h"), object(), "fine"]

    @app.batch()
    async def write(numbers):
        return [outcomes[number] for number in numbers]

    handles = write.send_many([(number,) for number in range(6)])
    tq_app.drain()
    statuses = ["failed", "dead_letter", "failed", "scheduled", "dead_letter", "completed"]
    assert [handle.status() for handle in handles] == statuses
    outcomes[:] = range(6)
    tq_app.advance("1m")
    assert [sent.result for sent in tq_app.drain()] == [0, 2]
    assert tq_app.finish(handles[3]) == 3


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (OSError(), "failed"),
        (asyncio.CancelledError(), "failed"),
        (KeyError(), "dead_letter"),
        (Fatal(), "dead_letter"),
        (Snooze(5), "scheduled"),
    ],
)
def test_raising_decides_every_item(tq_app, app, error, status):
    @app.batch(no_retry_on=KeyError)
    def write(numbers):
        raise error

    write.send_many([(1,), (2,)])
    assert [sent.status for sent in tq_app.drain()] == [status] * 2


def test_none_completes_every_item_even_if_the_handler_emptied_its_list(tq_app, app):
    write = app.batch(name="write")(lambda numbers: numbers.clear())
    write.send_many([(1,), (2,)])
    assert [(sent.status, sent.result) for sent in tq_app.drain()] == [("completed", None)] * 2


@pytest.mark.parametrize(("value", "text"), [([1], "1 result"), ("ab", "a str"), ({1: 1, 2: 2}, "a dict")])
def test_results_that_do_not_match_the_items_fail_them_all(tq_app, app, value, text):
    write = app.batch(name="write")(lambda numbers: value)
    handles = write.send_many([(1,), (2,)])
    tq_app.drain()
    for handle in handles:
        with pytest.raises(TaskFailed, match=f"write returned {text} for 2 items"):
            handle.result()


def test_json_callers_send_one_item_and_a_bad_one_fails_alone(tq_app, app, calls):
    @app.batch(name="index")
    def index(docs: list[Doc]) -> list[int]:
        calls.append(docs)
        return [doc.id for doc in docs]

    tq_app.serve(app)
    for document in ({"id": "1"}, {"id": "x"}, {"docs": {"id": 2}}, None, {"args": [{"id": 3}]}):
        tq_app.client.submit_task("index", json.dumps(document).encode())
    tq_app.client.submit_task("index", b"\x92\x92\x01\x02\x80")
    ran = tq_app.drain()
    assert calls == [[Doc(1), Doc(2), Doc(3)]]
    assert [sent.result for sent in ran] == [1, None, 2, None, 3, None]
    assert "invalid argument docs" in ran[1].error
    assert "one argument, not 2" in ran[5].error


def test_an_unannotated_item_may_be_any_json_value(tq_app, app):
    app.batch(name="echo")(lambda items: items)
    tq_app.serve(app)
    documents = [{"a": 1}, [1, 2], "text"]
    for document in documents:
        tq_app.client.submit_task("echo", json.dumps(document).encode())
    assert [sent.result for sent in tq_app.drain()] == documents


def test_items_may_be_members_of_workflows(tq_app, app, calls):
    @app.task
    def fetch(number: int) -> Doc:
        return Doc(number)

    @app.batch()
    def index(docs: list[Doc]) -> list[int]:
        calls.append(len(docs))
        return [doc.id for doc in docs]

    @app.task
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    flow = group(fetch.s(number) | index.s() for number in range(5)) | total.s()
    assert (tq_app.finish(flow.send()), calls) == (10, [5])


def test_a_schedule_may_send_an_item(tq_app, app, calls):
    write = app.batch(name="write")(lambda items: calls.append(items))
    app.schedules.set("tick", write.s("beat"), every="1m")
    tq_app.advance("1m")
    tq_app.drain()
    assert calls == [["beat"]]


def test_limits_count_items_and_their_keys_name_the_item(tq_app, app, calls):
    @app.batch(concurrency=Concurrency(2, key="{docs.id}"))
    def index(docs: list[Doc]) -> None:
        calls.append(sorted(doc.id for doc in docs))

    index.send_many([(Doc(number),) for number in (1, 1, 1, 2)])
    tq_app.drain()
    assert calls == [[1, 1, 2], [1]]


def test_middleware_and_the_context_see_the_whole_batch(tq_app, app, calls):
    @app.middleware
    def record(call, ctx):
        calls.append(results := call())
        return results

    @app.batch()
    def write(numbers):
        return [current().metadata] * len(numbers)

    for tenant in "ab":
        write.options(metadata={"tenant": tenant, "source": "web"}).send(1)
    tq_app.drain()
    assert calls == [[{"source": "web"}] * 2]


def test_a_batch_handler_cannot_save_steps(tq_app, app):
    write = app.batch(name="write")(lambda items: current().step("once", list, items))
    with pytest.raises(TaskFailed, match="write is a batch handler, so it cannot save steps"):
        tq_app.finish(write.send(1))


def test_large_items_make_smaller_batches_without_using_attempts(tq_app, app):
    write = app.batch(name="write")(lambda items: [(len(items), current().attempt)] * len(items))
    handles = [write.send(bytes(3 * 1024**2)) for _ in range(4)]
    tq_app.drain()
    assert [handle.result() for handle in handles] == [[2, 1]] * 4


def test_each_item_and_result_is_encrypted(tq_app):
    echo = App(encryption=Encryption(keys={"k": os.urandom(32)})).batch(name="echo")(lambda items: items)
    handle = echo.send("secret")
    assert tq_app.finish(handle) == "secret"
    assert b"secret" not in handle.info().result


def takes_a_doc(doc: Doc): ...
def takes_two(docs, tenant): ...
def takes_many(*docs): ...
def returns_a_count(docs: list[Doc]) -> int: ...
def yields(docs):
    yield from docs


@pytest.mark.parametrize(
    ("function", "options", "problem"),
    [
        (takes_a_doc, {}, "Doc, but receives a list"),
        (takes_two, {}, "must have one positional parameter"),
        (takes_many, {}, "must have one positional parameter"),
        (lambda: None, {}, "must have one positional parameter"),
        (returns_a_count, {}, "returns int"),
        (yields, {}, "is a generator"),
        (lambda docs: None, {"size": 0}, "size is 0"),
        (lambda docs: None, {"size": 10_001}, "size is 10001"),
        (lambda docs: None, {"wait": "soon"}, "wait"),
        (lambda docs: None, {"wait": "2h"}, "at most an hour"),
    ],
)
def test_a_bad_definition_fails_with_a_correct_example(app, function, options, problem):
    with pytest.raises(BadRequest, match=f"(?s){problem}.*def index\\(docs: list\\[Doc\\]\\)"):
        app.batch(**options)(function)
    assert app.definitions == []


def test_the_decorator_needs_its_parentheses(app):
    with pytest.raises(BadRequest, match="needs its parentheses"):
        app.batch(lambda docs: None)


def test_a_failed_item_keeps_the_log_lines_of_its_batch(tq_app, app):
    @app.batch(size=2)
    def check(numbers):
        logging.getLogger("shop").warning("checking %d items", len(numbers))
        return [None if number else Fatal("zero") for number in numbers]

    good, bad = check.send(1), check.send(0)
    tq_app.drain()

    assert bad.info().attempts[0].logs.endswith("WARNING shop: checking 2 items")
    assert good.info().attempts[0].logs == ""


def test_a_tripped_breaker_takes_back_the_rest_of_a_split_batch(tq_app, app, calls):
    @app.batch(max_retries=0, split=True, breaker=Breaker(2, "1m"))
    def write(numbers):
        calls.append(len(numbers))
        raise OSError("the database is down")

    handles = write.send_many([(number,) for number in range(8)])
    tq_app.drain()

    assert calls == [8, 4, 2, 1, 1]
    assert [handle.status() for handle in handles].count("dead_letter") == 2
