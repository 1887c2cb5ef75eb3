"""Handlers get the type that they annotate."""

import functools
import json
from dataclasses import dataclass, field
from datetime import date
from typing import Any, Protocol, TypedDict

import pytest
from pydantic import BaseModel

from tests.system.integrations.rustq.places import Place, ended, serving
from tq.integrations.rustq import JobStatus
from tq.integrations.rustq.handlers import Handlers, PayloadError, decoded


class Address(BaseModel):
    city: str


@dataclass
class Mail:
    to: str
    address: Address | None = None
    attempts: int = field(default=0, init=False)


class Visit(TypedDict):
    day: date


class Named(Protocol):
    to: str


MAIL = {"to": "a"}


def argument_of(function, data, decode=None):
    handlers = Handlers()
    handlers.add("work", function, is_async=False, decode=decode)
    return decoded(handlers.registered["work"], json.dumps(data).encode())


def taking(annotation):
    def handler(job):
        return job

    handler.__annotations__ = {"job": annotation}
    return handler


@pytest.mark.parametrize(
    ("annotation", "data", "expected"),
    [
        (Mail, {"to": "a", "attempts": 3, "unknown": 1}, Mail("a")),
        ("Mail", {"to": "a", "address": {"city": "b"}}, Mail("a", Address(city="b"))),
        ("list[Mail]", [MAIL], [Mail("a")]),
        (dict[str, Mail], {"x": MAIL}, {"x": Mail("a")}),
        (Mail | None, None, None),
        (Address, {"city": "b"}, Address(city="b")),
        (list[Visit], [{"day": "2030-01-02", "more": 1}], [{"day": date(2030, 1, 2), "more": 1}]),
    ],
)
def test_a_record_is_converted(annotation, data, expected):
    assert argument_of(taking(annotation), data) == expected


@pytest.mark.parametrize("annotation", [dict, dict[str, int], Any, str, bytes, Named, Mail | dict, None])
def test_other_annotations_get_the_json_value(annotation):
    assert argument_of(taking(annotation), MAIL) == MAIL


@pytest.mark.parametrize(
    ("data", "problem"),
    [({}, "'to'"), ({"to": []}, "to: Input"), ({"to": "a", "address": {}}, "address.city: Field required")],
)
def test_a_misfit_names_the_field(data, problem):
    with pytest.raises(PayloadError, match=problem):
        argument_of(taking(Mail), data)


def test_decode_wins():
    assert argument_of(taking(Mail), MAIL, decode=len) == 1


def serializes(job: Mail):
    return json.dumps(job)


def test_an_identity_decoder_gives_an_annotated_handler_the_json_value():
    with pytest.raises(TypeError, match="not JSON serializable"):
        serializes(argument_of(serializes, MAIL))

    assert serializes(argument_of(serializes, MAIL, decode=lambda data: data)) == '{"to": "a"}'


def subscripts(job: Mail):
    return job["to"]


def test_the_annotation_decides_whatever_the_body_does():
    assert argument_of(subscripts, MAIL) == Mail("a")


@pytest.mark.parametrize(
    ("handler", "data", "warning"),
    [
        (taking("Missing"), MAIL, "cannot be resolved"),
        (taking(Visit), {"day": "soon"}, "day: Input"),
        (taking(date), "2030-01-02", "put the value in a dataclass"),
        (taking(dict[str, list[JobStatus]]), {"a": ["Failed"]}, "put the value in a dataclass"),
    ],
)
def test_a_handler_that_works_with_the_json_value_keeps_it(handler, data, warning, caplog):
    assert argument_of(handler, data) == data
    assert warning in caplog.text


def test_only_a_decorator_that_passes_its_arguments_on_is_looked_through():
    inner = taking(Mail)

    assert argument_of(functools.wraps(inner)(lambda *args: inner(*args)), MAIL) == Mail("a")
    assert argument_of(functools.wraps(inner)(lambda data: inner(Mail(**data))), MAIL) == MAIL


async def test_a_worker_converts_jobs_and_fails_those_that_do_not_fit(place: Place) -> None:
    seen = []

    async def send(job: Mail) -> None:
        seen.append(job)

    async with place.queue() as queue, serving(queue, send=send):
        await ended(queue, await queue.add("send", Mail("a")))
        await ended(queue, misfit := await queue.add("send", {"to": 1}), JobStatus.FAILED)

        assert seen == [Mail("a")]
        assert "to: Input should be a valid string" in (await queue.get_job(misfit)).last_error
