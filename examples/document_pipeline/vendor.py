"""The client of the vendor, which works on pages, takes payments and sends mail.

VENDOR_URL selects it. Any other error than those defined here leaves the outcome unknown, so the caller must
repeat the request.
"""

import json
import os
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import httpx

from examples.document_pipeline.app import app

PRIMARY, BACKUP = PROCESSORS = "primary", "backup"
ANALYSES_PER_SECOND = 10
CHARACTERS_PER_SECOND = 10_000
ANALYSES_PER_TENANT = 2
"""The vendor's terms: what may start each second, and how many analyses one tenant may run at once."""


class Declined(Exception):
    """The processor has not charged this key. It may accept a later attempt."""


class Unreadable(Exception):
    """The page has no text."""


class Throttled(Exception):
    """The vendor wants no analysis for some seconds, which are the argument."""


_ERRORS = {402: Declined, 422: Unreadable}


@app.resource
def http() -> Iterator[httpx.Client]:
    """One client for all the tasks of a worker. Its id is in the vendor's log."""
    url = os.environ.get("VENDOR_URL", "http://127.0.0.1:8100")
    with httpx.Client(base_url=url, headers={"Client-Id": uuid4().hex}, timeout=30) as client:
        yield client


def analyze(tenant: str, text: str) -> tuple[int, list[str]]:
    """Return a receipt number and the page's keywords."""
    reply = _post("/analyses", tenant=tenant, text=text)
    return reply["receipt"], reply["keywords"]


def summarize(text: str) -> Iterator[str]:
    """Yield a page's summary in pieces. Raises an httpx error if the reply breaks off."""
    with http.get().stream("POST", "/summaries", json={"text": text}) as response:
        for line in response.raise_for_status().iter_lines():
            yield json.loads(line)


def translate(text: str) -> str:
    """Return a page's translation. Raises Unreadable."""
    return str(_post("/translations", text=text)["text"])


def create_preview(pages: list[str]) -> int:
    """Return the id of a new preview, which anyone who knows the id can read."""
    return int(_post("/previews", pages=pages)["receipt"])


def delete_preview(preview: int) -> None:
    """Idempotent."""
    _post("/deletions", preview=preview)


def charge(processor: str, key: str, cents: int, token: int) -> str:
    """Charge once per idempotency key, and return the processor's name.

    The processor refuses a lower fencing `token` than it has seen for the key. Otherwise a delayed request
    from a lost worker could succeed after its successor was declined and has paid elsewhere.
    """
    _post("/charges", processor=processor, key=key, cents=cents, token=token)
    return processor


def refund(processor: str, key: str) -> None:
    """Refund the key's charge, if there is one, and decline any that arrives later. Idempotent."""
    _post("/refunds", processor=processor, key=key)


def mail(recipient: str, subject: str, idempotency_key: str) -> None:
    """Send one mail per idempotency key."""
    _post("/mails", recipient=recipient, subject=subject, idempotency_key=idempotency_key)


def _post(path: str, **body: object) -> Any:
    response = http.get().post(path, json=body)
    if response.status_code == httpx.codes.TOO_MANY_REQUESTS:
        raise Throttled(int(response.headers["Retry-After"]))
    if error := _ERRORS.get(response.status_code):
        raise error(response.json()["outcome"])
    return response.raise_for_status().json()
