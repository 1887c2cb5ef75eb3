"""Tasks with large values, in each executor. They note what they do in a ledger file."""

import asyncio
import random
import zlib
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import tq
from tests.support.waiting import async_wait_until, wait_until

KINDS = ("thread", "async", "process")
KEY = bytes(range(32))
MARKER = b"plain text"


def content(label, size):
    """Bytes that differ for each label and cannot be compressed."""
    return MARKER + random.Random(label).randbytes(size - len(MARKER))


def note(directory, line):
    with Path(directory, "ledger").open("a") as ledger:
        ledger.write(f"{line}\n")


def produce(label, size):
    return content(label, size)


def consume(parts, own):
    return [zlib.crc32(each) for each in (*parts, own)]


def echo(value):
    tq.current().emit(value)
    return value


def noted_content(directory, label, size):
    note(directory, label)
    return content(label, size)


def checksum_after_a_retry(value):
    if tq.current().attempt == 1:
        raise ConnectionError("the next attempt replays the step")
    return zlib.crc32(value)


def replay(directory, label, size):
    return checksum_after_a_retry(tq.current().step("load", noted_content, directory, label, size))


async def async_replay(directory, label, size):
    return checksum_after_a_retry(await tq.current().astep("load", noted_content, directory, label, size))


def held(directory, label, size, *, in_step):
    """Make a value once the file `go` exists."""
    note(directory, f"{label} waits")
    wait_until(Path(directory, "go").exists, every=0.05)
    make = partial(noted_content, directory, label, size)
    return tq.current().step("load", make) if in_step else make()


async def async_held(directory, label, size, *, in_step):
    note(directory, f"{label} waits")
    await async_wait_until(Path(directory, "go").exists, every=0.05)
    make = partial(noted_content, directory, label, size)
    return await tq.current().astep("load", make) if in_step else make()


async def async_produce(label, size):
    return await asyncio.to_thread(produce, label, size)


async def async_consume(parts, own):
    return consume(parts, own)


def make_app(address, store_url, mode):
    """Return the App of the mode `plain` or `encrypted`, and its tasks by executor."""
    encryption = tq.Encryption({"k1": KEY}) if mode == "encrypted" else None
    app = tq.App(address, offload=tq.Offload(f"{store_url}/{mode}"), encryption=encryption)
    tasks = {kind: SimpleNamespace() for kind in KINDS}
    pairs = ((produce, async_produce), (consume, async_consume), (replay, async_replay), (held, async_held))
    for blocking, coroutine in pairs:
        for kind in KINDS:
            name, options = blocking.__name__, {"kind": kind} if kind == "process" else {}
            declare = app.task(name=f"{kind}.{name}", queue=mode, retry=tq.Retry(base="1ms"), **options)
            setattr(tasks[kind], name, declare(coroutine if kind == "async" else blocking))
    tasks["thread"].echo = app.task(name="echo", queue=mode)(echo)
    return app, tasks
