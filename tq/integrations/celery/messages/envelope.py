"""The payload of a kombu message: one JSON object, which the dashboard and `tq-admin` can show.

    {"body":[[2, 3], {}, {"callbacks": null, ...}],
    "headers":{"task":"shop.add",...},"properties":{...},"content_type":"application/json",...}

A JSON body is spliced in unchanged, so it is never parsed twice. The last line holds everything else. Other
bodies go into `body_base64`; their `argsrepr` and `kwargsrepr` headers remain readable.
"""

from base64 import b64decode, b64encode
from dataclasses import dataclass
from typing import Any

from kombu.exceptions import DecodeError
from kombu.utils import json

_BODY_PREFIX, _BODY_SUFFIX = b'{"body":', b",\n"
_JSON = "application/json"


@dataclass(slots=True)
class Envelope:
    """A kombu message. `nonce` is the same for every try of one publish, and differs between publishes."""

    body: bytes
    content_type: str | None
    content_encoding: str | None
    headers: dict[str, Any]
    properties: dict[str, Any]
    exchange: str = ""
    routing_key: str = ""
    nonce: str = ""


def encode(envelope: Envelope) -> bytes:
    """Serialize a message, leaving out properties that JSON cannot hold."""
    is_spliced = envelope.content_type == _JSON and envelope.body and not envelope.headers.get("compression")
    fields = {
        "headers": envelope.headers,
        "properties": envelope.properties,
        "content_type": envelope.content_type,
        "content_encoding": envelope.content_encoding,
        "exchange": envelope.exchange,
        "routing_key": envelope.routing_key,
        "nonce": envelope.nonce,
    }
    if not is_spliced:
        fields["body_base64"] = b64encode(envelope.body).decode()
    try:
        text = _dumps(fields)
    except TypeError, ValueError:
        # Celery passes every unknown option of apply_async as a property.
        fields["properties"] = {name: value for name, value in envelope.properties.items() if _fits(value)}
        text = _dumps(fields)
    return b"".join((_BODY_PREFIX, envelope.body, _BODY_SUFFIX, text[1:])) if is_spliced else text


def decode(payload: bytes) -> Envelope:
    """Parse a payload, even one that another tool has reformatted. Raises DecodeError."""
    try:
        body, fields = _split(payload)
        return Envelope(
            body,
            fields["content_type"],
            fields.get("content_encoding"),
            dict(fields["headers"]),
            dict(fields.get("properties", ())),
            str(fields.get("exchange", "")),
            str(fields.get("routing_key", "")),
        )
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        problem = f"it has no field {error}" if isinstance(error, KeyError) else str(error)
        raise DecodeError(
            f"the payload is not a Celery message ({problem}); send Celery tasks with delay() or "
            "send_task(), and plain tq tasks to a queue that no Celery worker serves"
        ) from None


def _split(payload: bytes) -> tuple[bytes, dict[str, Any]]:
    head, _, tail = payload.rpartition(_BODY_SUFFIX)
    if head.startswith(_BODY_PREFIX) and tail.startswith(b'"headers":'):
        return head[len(_BODY_PREFIX) :], json.loads(b"{" + tail)
    fields = json.loads(payload)
    if not isinstance(fields, dict):
        raise TypeError("it is not a JSON object")
    is_encoded = "body" not in fields and "body_base64" in fields
    return b64decode(fields["body_base64"]) if is_encoded else _dumps(fields["body"]), fields


def _dumps(value: object) -> bytes:
    text: str = json.dumps(value, separators=(",", ":"))
    return text.encode()


def _fits(value: object) -> bool:
    try:
        _dumps(value)
    except TypeError, ValueError:
        return False
    return True
