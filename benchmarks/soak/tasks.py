"""The application of the soak's Python workers. Every task returns a digest that its sender can check."""

import asyncio
import hashlib
from contextlib import suppress

from tq import App, current

DOCUMENT_BYTES = 2_000_000
SIGNAL = "approved"

app = App()


@app.handler("hash")
def hash_payload(payload: bytes) -> bytes:
    return hashlib.sha256(payload).digest()


@app.handler("fetch")
async def fetch(payload: bytes) -> bytes:
    await asyncio.sleep(0.02)
    return hashlib.sha256(payload).digest()


@app.handler("flaky")
async def flaky(payload: bytes) -> bytes:
    if current().attempt == 1:
        raise ConnectionError("the first attempt fails")
    return hashlib.sha256(payload).digest()


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


@app.task(name="python.digest")
def python_digest(text: str) -> str:
    return digest(text)


@app.external(name="node.digest", queue="node")
def node_digest(text: str) -> str:  # type: ignore[empty-body]
    """Its handler is in node.mjs."""


@app.task(name="count")
async def count(text: str) -> str:
    for number in range(5):
        await current().aemit(number)
        await asyncio.sleep(0.05)
    return digest(text)


def _download(text: str) -> str:
    return text.ljust(DOCUMENT_BYTES)


def _analyse(document: str) -> str:
    return digest(document[:100].rstrip())


def _notify() -> None:
    raise ConnectionError("the notification is optional")


@app.task(name="review")
def review(text: str) -> str:
    ctx = current()
    document = _download(text)
    result = ctx.step("analyse", lambda: _analyse(document))
    with suppress(ConnectionError):
        ctx.step("notify", _notify)
    ctx.wait_for_signal(SIGNAL, timeout="3d")
    return result


@app.task(name="remind")
async def remind(text: str, rounds: int = 1) -> str:
    ctx = current()
    document = _download(text)
    result, _ = await asyncio.gather(ctx.astep("analyse", lambda: _analyse(document)), ctx.asleep("pause", 3))
    if rounds:
        await ctx.acontinue_as_new(text, rounds - 1)
    return result
