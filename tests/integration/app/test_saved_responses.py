"""A step's replayed exception keeps the status and the headers of an HTTP response."""

import io
import runpy
import sys
from http.client import parse_headers
from typing import NamedTuple
from urllib.error import HTTPError

import httpx
import pytest
import requests
from multidict import CIMultiDict, CIMultiDictProxy

from tests.support.release import extract_release
from tq import current
from tq.app.values import classes, serialization
from tq.app.values.exceptions import pack_exception, unpack_exception
from tq.app.values.saved_responses import HEADERS_CHARS_MAX
from tq.model import limits

URL = "http://vendor.invalid/"
SECRETS = ("Set-Cookie", "Cookie", "Authorization", "Proxy-Authorization", "X-Api-Key", "X-Auth-Token")
HEADERS = [
    ("Retry-After", "7"),
    ("X-RateLimit-Remaining-Tokens", "0"),
    ("Link", "a"),
    ("Link", "b"),
    *((name, "secret") for name in SECRETS),
]


class RequestInfo(NamedTuple):
    headers: CIMultiDictProxy


class ClientResponseError(Exception):
    """Has the attributes and arguments of aiohttp's."""

    def __init__(self, headers):
        self.request_info = RequestInfo(CIMultiDictProxy(CIMultiDict(Authorization="secret")))
        self.status, self.headers = 429, CIMultiDictProxy(CIMultiDict(headers))
        self.args = (self.request_info, ())


def httpx_error(headers):
    response = httpx.Response(429, headers=headers, request=httpx.Request("GET", URL))
    return httpx.HTTPStatusError("busy", request=response.request, response=response)


def requests_error(headers):
    response = requests.Response()
    response.status_code = 429
    response.headers.update(headers)
    return requests.HTTPError("busy", response=response)


def urllib_error(headers):
    text = "".join(f"{name}: {value}\r\n" for name, value in headers)
    with HTTPError(URL, 429, "busy", parse_headers(io.BytesIO(text.encode())), io.BytesIO()) as error:
        return error


libraries = pytest.mark.parametrize("make", [httpx_error, requests_error, ClientResponseError, urllib_error])


def response_of(error):
    return vars(error).get("response", error)


def status_of(error):
    return response_of(error).status_code if "response" in vars(error) else error.status


def observe(error):
    headers = response_of(error).headers
    try:
        missing = headers["missing"]
    except KeyError:
        missing = KeyError
    return [
        (status_of(error), bool(response_of(error))),
        (headers["retry-after"], headers.get("RETRY-AFTER"), "Retry-after" in headers),
        (headers["link"], headers["x-ratelimit-remaining-tokens"]),
        (missing, headers.get("missing"), headers.get("missing", "1"), "missing" in headers),
    ]


@pytest.fixture
def types(app):
    return app.task(name="job")(lambda: None).definition.types


@libraries
def test_a_task_can_sleep_for_as_long_as_a_header_says(tq_app, app, make):
    seen = []

    def ask():
        raise make(HEADERS)

    @app.task(max_retries=0)
    def agent():
        try:
            current().step("ask", ask)
        except Exception as error:  # noqa: BLE001
            seen.append(observe(error))
            current().sleep("wait", float(response_of(error).headers["retry-after"]))

    tq_app.finish(agent.send())

    first, replayed = seen
    assert first == replayed


@libraries
def test_credentials_are_not_saved_and_a_replayed_error_can_be_saved_again(types, make):
    error = make(HEADERS)
    for _ in range(2):
        packed, _ = pack_exception(error, types)
        assert b"secret" not in packed
        error = unpack_exception(packed, types)
        assert observe(error) == observe(make(HEADERS))


@libraries
def test_the_longest_headers_are_left_out_beyond_the_limit_and_reported(types, make):
    packed, lost = pack_exception(make([("Policy", "x" * HEADERS_CHARS_MAX), *HEADERS]), types)

    error = unpack_exception(packed, types)
    assert observe(error) == observe(make(HEADERS))
    assert "policy" not in response_of(error).headers
    assert any("the header policy" in each for each in lost)


def test_another_attribute_says_to_read_it_inside_the_step(types):
    error = unpack_exception(pack_exception(httpx_error(HEADERS), types)[0], types)

    with pytest.raises(AttributeError, match=r"'json'.*inside the step"):
        error.response.json()


@libraries
def test_a_record_of_0_3_0_is_read(tmp_path, monkeypatch, types, make):
    monkeypatch.setitem(sys.modules, "tq.app.serialization", serialization)
    monkeypatch.setitem(sys.modules, "tq.app.value_types", classes)
    monkeypatch.setitem(sys.modules, "tq.limits", limits)
    path = "tq/app/steps/exceptions.py"
    old = runpy.run_path(str(extract_release(tmp_path, "0.3.0", [path]).path / path))

    assert status_of(unpack_exception(old["pack_exception"](make(HEADERS), types)[0], types)) == 429
