"""An ambiguous JSON call is rejected instead of running with other arguments than were meant."""

import json
from datetime import datetime

import pydantic
import pytest

from tq import App, BadRequest


class Options(pydantic.BaseModel):
    dry_run: bool = False


def clean(options: Options, limit: int = 100): ...
def configure(options: Options | None): ...
def notify(ids: list): ...
def remind(at: datetime = None): ...
def ping(): ...
def upload(name: str, data: bytes): ...


def decode(function, document):
    return App().task(function).definition.decode_arguments(json.dumps(document).encode())


@pytest.mark.parametrize(
    ("function", "document", "named"),
    [
        (clean, {"options": {"dry_run": True}, "limt": 5}, "'limt'"),
        (clean, {"dry_run": True, "limit": 5}, "'options'"),
        (configure, {"optoins": {"dry_run": True}}, "'options'"),
    ],
)
def test_a_mistyped_key_is_an_error(function, document, named):
    with pytest.raises(BadRequest, match=named):
        decode(function, document)


@pytest.mark.parametrize(
    ("function", "document", "call"),
    [
        (configure, {"dry_run": True}, ([Options(dry_run=True)], {})),
        (notify, [7], ([[7]], {})),
        (notify, [7, 8], ([[7, 8]], {})),
        (notify, [[7]], ([[7]], {})),
        (remind, {"at": None}, ([], {"at": None})),
        (ping, None, ([], {})),
        (upload, ["a", {"base64": "/wA=\n"}], (["a", b"\xff\x00"], {})),
        (upload, ["a", "é"], (["a", "é".encode()], {})),
    ],
)
def test_a_document_with_one_meaning_is_accepted(function, document, call):
    assert decode(function, document) == call


@pytest.mark.parametrize("payload", [b"", b"\r\n"])
def test_a_blank_payload_is_a_call_without_arguments(payload):
    assert App().task(ping).definition.decode_arguments(payload) == ([], {})
    with pytest.raises(BadRequest, match="'ids'"):
        App().task(notify).definition.decode_arguments(payload)
