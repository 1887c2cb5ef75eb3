"""The tasks of both workers; `worker.mjs` mirrors them. `LANGUAGE` selects whose queue they are sent to."""

import os
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

import tq
from tests.support.waiting import wait_until

app = tq.App()
LANGUAGE = os.environ.get("LANGUAGE", "python")


@dataclass
class Line:
    sku: str
    count: int = 1


@dataclass
class Receipt:
    at: datetime
    serial: int
    skus: set[str]
    blob: bytes


def task(**options):
    """For the TypeScript worker, the functions only declare the types."""

    def decorate(function):
        declare = app.task if LANGUAGE == "python" else app.external
        return declare(name=function.__name__, queue=LANGUAGE, **options)(function)

    return decorate


def record(effect):
    with Path(os.environ["LEDGER"]).open("a") as ledger:
        ledger.write(f"{tq.current().task_id} {effect}\n")
    return effect


@task()
def checkout(lines: list[Line], at: datetime, serial: int, blob: bytes) -> Receipt:
    return Receipt(at, serial + sum(line.count for line in lines), {line.sku for line in lines}, blob[::-1])


@task()
def add(n: int, more: int = 1) -> int:
    return n + more


@task()
def total(numbers: list[int]) -> int:
    return sum(numbers)


@task(max_retries=1, retry=tq.Retry("fixed", base="1ms"))
def fail(is_fatal: bool) -> None:
    raise (tq.Fatal if is_fatal else RuntimeError)(f"attempt {tq.current().attempt}")


@task(retry=tq.Retry("fixed", base="1ms"))
def spell(word: str) -> str:
    ctx = tq.current()
    for letter in word if ctx.attempt > 1 else "void":
        ctx.emit(letter)
    if ctx.attempt == 1:
        raise tq.RetryLater
    return word


@task()
def refund(charge: str) -> None:
    record(f"refund of {charge}")


@task()
def order(gate: str = "") -> str:
    """With a `gate`, its second step does not return until that file exists."""
    ctx = tq.current()
    charge = ctx.step("charge", record, "charge")
    ctx.compensate("refund", refund.si(charge))
    ctx.emit("charged")
    ctx.step("pack", pack, gate)
    price = ctx.call("price", tq.group(add.s(19), add.s(4)) | total.s())
    ctx.sleep("cool off", "1ms")
    ctx.progress(0.5, "waiting")
    approver = ctx.wait_for_signal("approved")
    ctx.emit("approved")
    return f"{charge} of {price}, approved by {approver}"


@task(unique="{user}")
def cart(user: str) -> int:
    count = 0
    while (message := tq.current().receive("next", {"add": Line, "leave": Any}, "1h", close=True)).value:
        if message.value.sku == "gone":
            message.reject("sold out")
        else:
            count += message.value.count
            message.reply(count)
    return count


def pack(gate):
    record("pack")
    wait_until(lambda: not gate or Path(gate).exists(), every=0.01)
