"""Durable tasks that move to a newer Python while they wait. This module must stay valid on Python 3.11.

Each task uses what differs between Pythons: the names of functions and exceptions, annotations, and asyncio.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from http import HTTPStatus
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple, Optional
from urllib.error import HTTPError
from uuid import UUID

from tq import App, TaskFailed, current

app = App(os.environ["TQ_BROKER_ADDR"])


class Size(Enum):
    SMALL = 1


class Line(NamedTuple):
    size: Size
    note: Optional[str]  # noqa: UP045  it has become the same type as `str | None`


@dataclass
class Order:
    lines: list[Line]
    status: HTTPStatus  # 422 has got another name
    price: Decimal | None


class Declined(Exception):
    def __init__(self, code):
        super().__init__(f"declined with {code}")
        self.code = code


def effect(name, *_):
    with Path("effects").open("a") as file:
        file.write(f"{name}\n")
    return name


def move():
    """Wait for the next worker, and return its Python."""
    current().wait_for_signal("go")
    return current().step("python", lambda: "{}.{}".format(*sys.version_info))


def place(*arguments) -> Order:
    effect("place")
    return Order([Line(Size.SMALL, None)], HTTPStatus(422), Decimal("1.10"))


@app.task(name="undo")
def undo():
    effect("undo")


@app.task(name="child", max_retries=0)
def child(*arguments):
    effect("child")
    raise Declined(402)


@app.task(name="values", max_retries=0)
def values():
    ctx = current()
    arguments = (
        "é\U0001fae8",  # not yet a character in Python 3.11
        0.1,
        {"b": b"", "a": range(200)},
        datetime(2026, 1, 1, tzinfo=UTC),
        UUID(int=1),
        Path("a/b"),
        ip_address("::1"),
    )
    order = ctx.step("place", place, *arguments)
    ctx.compensate("undo", undo.si())

    def ship(item):
        return effect(f"ship {item}")

    [ctx.step("ship", ship, item) for item in "ab"]
    [ctx.step("pack", lambda item=item: effect(f"pack {item}")) for item in "ab"]  # no longer a function
    ctx.step("write", Path("note").write_text, "note")
    return [order.lines[0].size.name, order.status.value, str(order.price), move()]


def fail(kind):
    effect(f"fail {kind}")
    match kind:
        case "own":
            raise Declined(402)
        case "pattern":
            re.compile("(")  # its class has got another name
        case "json":
            json.loads("{")
        case "file":
            Path("missing").read_text()
        case "process":
            raise subprocess.CalledProcessError(3, ["false"])
        case "http":
            raise HTTPError("http://localhost/", 503, "busy", {}, None)
        case "group":
            raise ExceptionGroup("both", [KeyError("a"), Declined(1)])


FAILURES = {
    "own": (Declined, lambda error: error.code),
    "pattern": (re.error, lambda error: error.pos),
    "json": (json.JSONDecodeError, lambda error: error.colno),
    "file": (FileNotFoundError, lambda error: error.filename),
    "process": (subprocess.CalledProcessError, lambda error: error.returncode),
    "http": (HTTPError, lambda error: error.code),
    "group": (ExceptionGroup, lambda error: [type(each).__name__ for each in error.exceptions]),
}


@app.task(name="failures", max_retries=0)
def failures():
    ctx, found = current(), []
    for kind, (cls, read) in FAILURES.items():
        try:
            ctx.step(kind, fail, kind)
        except cls as error:
            found.append(read(error))
            name = f"report {kind}"
            ctx.step(name, effect, name, str(error))  # Python 3.15 words one differently
    try:
        ctx.call("child", child.s(Path("a")))
    except TaskFailed as error:
        found.append(isinstance(error, Declined))
    return [*found, move()]


@app.task(name="branches", max_retries=0)
async def branches():
    ctx = current()

    async def work(name):
        return effect(name)

    async def branch(name):
        return [await ctx.astep(name, work, f"{name} {number}") for number in (1, 2)]

    gathered = await asyncio.gather(branch("left"), asyncio.wait_for(branch("right"), 3_600))
    async with asyncio.TaskGroup() as group:
        grouped = [group.create_task(branch(name)) for name in ("up", "down")]
    await ctx.await_signal("go")
    return [*gathered, *(each.result() for each in grouped), "{}.{}".format(*sys.version_info)]
