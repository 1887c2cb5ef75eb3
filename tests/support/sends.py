"""Seeded sends, valid and invalid, and what a broker stores of each, to compare the ways to send."""

import asyncio
import json
import random
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from tests.integration.worker.harness import worker_of_broker
from tests.support.waiting import async_wait_until
from tq import App, AsyncClient, BadRequest, Concurrency, InvalidStatus
from tq.messages import GetTask
from tq.model import ids
from tq.model.metadata import application_entries

REFUSED = "refused"
FAR = datetime(2100, 1, 1, tzinfo=UTC)
ARGUMENTS = {"customer": "acmé", "pages": 3}
VALID = {
    "queue": ["default", "größe", "q" * 255],
    "priority": [0, 150, 255],
    "timeout": [0.5, 300, 30 * 86_400],
    "max_retries": [0, 3, 1_000],
    "result_ttl": [60, 86_400],
    "unique_key": ["free", "own", "ключ", "k" * 255],
    "schedule_at": [FAR],
    "expires_at": [FAR.replace(year=2101)],
    "metadata": [{"a": ""}, {str(number): "é" for number in range(900)}],
    "fair_key": ["acme", "k" * 255],
    "concurrency": [1, 7],
}
INVALID = {
    "queue": ["q" * 256, "a\nb"],
    "priority": [-1, 256],
    "timeout": [0, -1, 31 * 86_400],
    "max_retries": [-1, 1_001],
    "result_ttl": [-1],
    "unique_key": ["other", "k" * 256, "a\nb"],
    "dependencies": [["00000000-0000-7000-8000-000000000001"]],
    "metadata": [{str(number): "" for number in range(1_001)}, {"a": "x" * 65_536}],
    "concurrency": [-1],
}
STORED = (
    *("task_type", "queue", "priority", "timeout_ms", "max_retries", "retry", "schedule_at_ms"),
    *("expires_at_ms", "result_ttl_ms", "unique_key", "dependencies", "flow"),
)


class Send(NamedTuple):
    """A worker has declared options for the type `declared`, and none for `plain`."""

    task_type: str
    options: dict
    is_valid: bool


def generate(seed, count):
    """Return `count` valid sends, and one for each invalid value."""
    rng = random.Random(seed)

    def send(**invalid):
        names = rng.sample(sorted(VALID), rng.randrange(4))
        options = {name: rng.choice(VALID[name]) for name in names} | invalid
        task_type = "plain" if options.get("unique_key") == "own" else rng.choice(("plain", "declared"))
        return Send(task_type, options, not invalid)

    invalid = [send(**{name: value}) for name, values in INVALID.items() for value in values]
    return [send() for _ in range(count)] + invalid


def prepare(client, address):
    """Declare a type, and let tasks hold the keys `own` and `other`. Return the id of the first holder."""
    app = App(address)
    limits = {"concurrency": Concurrency(2, key="{customer}"), "fair_by": "{customer}"}
    app.task(name="declared", queue="gpu", timeout=9, result_ttl="2h", **limits)(lambda customer, pages: None)

    async def declare():
        async with AsyncClient(address) as reader, worker_of_broker(app, address):

            async def is_registered():
                return any("declared" in each.task_types for each in await reader.workers())

            await async_wait_until(is_registered)
        await app.aclose()

    asyncio.run(declare())
    client.submit_task("another", unique_key="other")
    return client.submit_task("plain", unique_key="own")


def through_client(client, send):
    options = {"fair_by" if name == "fair_key" else name: value for name, value in send.options.items()}
    try:
        return client.submit_task(send.task_type, json.dumps(ARGUMENTS).encode(), **options)
    except BadRequest:
        return REFUSED


def stored(client, task_id, holder_id):
    """Describe the outcome of a send, and cancel its task so that the next send finds the same broker."""
    if task_id in (REFUSED, holder_id):
        return task_id
    with suppress(InvalidStatus):  # its sender has cancelled it
        client.cancel_task(task_id)
    view = client.call(GetTask(ids.from_text(task_id), with_payload=True))
    return {name: getattr(view, name) for name in STORED} | {"metadata": application_entries(view.metadata)}
