"""A type checker must reject exactly the lines with a `type: ignore` comment. This is never run."""

# pyright: reportUnnecessaryTypeIgnoreComment=error

from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypedDict, TypeVar, assert_type

from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from tq import App, Handle, Priority, Signature, TaskFailed, Workflow, chain, current, group
from tq.integrations.django import once as django_once
from tq.integrations.sqlalchemy import Once

T = TypeVar("T")
app = App()


@dataclass
class Page:
    url: str


class Article(Page): ...


class Index(Page): ...


class Row(TypedDict):
    id: int


@app.task
def count(text: str) -> int:
    raise AssertionError


@app.task
async def double(number: int) -> int:
    raise AssertionError


@app.task
def scale(number: float, by: float = 2) -> float:
    raise AssertionError


@app.task
def label(number: int, prefix: str) -> str:
    raise AssertionError


@app.task
def maybe() -> int | None:
    raise AssertionError


@app.task
def pair() -> tuple[int, int]:
    raise AssertionError


@app.task
def identity(value: T) -> T:
    raise AssertionError


@app.task
def untyped(value: Any) -> Any:
    raise AssertionError


@app.task
def total(numbers: list[int]) -> int:
    raise AssertionError


@app.task
def mean(numbers: list[float]) -> float:
    raise AssertionError


@app.task
def optional_mean(numbers: list[float] | None) -> float:
    raise AssertionError


@app.task
def largest(numbers: Iterable[int]) -> int:
    raise AssertionError


@app.task
def join(texts: list[str]) -> str:
    raise AssertionError


@app.task
def mixed(values: list[int | str]) -> None:
    raise AssertionError


@app.task
def unpack(values: tuple[int, str]) -> None:
    raise AssertionError


@app.task
def tolerate(values: Sequence[int | TaskFailed]) -> None:
    raise AssertionError


@app.task
def article() -> Article:
    raise AssertionError


@app.task
def index() -> Index:
    raise AssertionError


@app.task
def store(page: Page) -> None:
    raise AssertionError


@app.task
def publish(pages: list[Article | Index]) -> None:
    raise AssertionError


@app.task
def row() -> Row:
    raise AssertionError


@app.task
def insert(values: dict[str, Any]) -> None:
    raise AssertionError


@app.task
def insert_all(values: list[dict[str, Any]]) -> None:
    raise AssertionError


@app.task
def add_all(*numbers: int) -> int:
    raise AssertionError


@app.batch()
def write(numbers: list[int]) -> list[str]:
    raise AssertionError


@app.handler("raw")
def raw(payload: bytes) -> bytes:
    raise AssertionError


def matching_links() -> None:
    assert_type((count.s("a") | double.s() | label.s("n")).send(), Handle[str])
    assert_type((count.s("a") | double.options(delay=1).s() | scale.s(by=3)).send(), Handle[float])
    assert_type((count.s("a") | write.s()).send(), Handle[str])
    _ = count.s("a") | count.si("b") | add_all.s() | raw.s()
    _ = count.s("a") | untyped.s() | count.s()
    _ = count.s("a") | identity.s()
    _ = count.s("a") | (double.s() | double.s()) | group(double.s(), double.s())
    _ = count.s("a") | double.s().on_error(count.s())
    _ = article.s() | store.s()
    _ = pair.s() | total.s()
    _ = row.s() | insert.s()


def matching_groups() -> None:
    numbers = group(count.s(text) for text in "ab")
    assert_type((numbers | total.s()).send(), Handle[int])
    assert_type((numbers | mean.s()).send(), Handle[float])
    _ = numbers | optional_mean.s()
    _ = numbers | largest.s()
    _ = numbers | mixed.s()
    _ = group(count.s("a"), label.s(1, "n")) | mixed.s()
    _ = group(count.s("a"), label.s(1, "n")) | unpack.s()
    _ = group([count.s("a")], return_exceptions=True) | tolerate.s()
    _ = group(article.s(), index.s()) | publish.s()
    _ = group(row.s(), row.s()) | insert_all.s()


def signatures_as_values(flow: Workflow[int], link: Signature[str]) -> list[Signature[int]]:
    _ = flow | link | count.s()
    step = count.s()
    step = double.s()
    steps = [count.s()]
    steps.append(step)
    steps.append(double.si(1))
    both = [count.s(), double.s()]
    chain(both)
    group(both)
    assert_type(chain(count.s("a"), double.s()).send(), Handle[int])
    return steps


def mismatched_links() -> None:
    _ = count.s("a") | count.s()  # type: ignore[operator]
    _ = label.s(1, "n") | double.s()  # type: ignore[operator]
    _ = count.s("a") | label.s("n") | scale.s(by=3)  # type: ignore[operator]
    _ = label.s(1, "n") | write.s()  # type: ignore[operator]
    _ = maybe.s() | double.s()  # type: ignore[operator]
    _ = count.s("a") | store.s()  # type: ignore[operator]
    _ = count.s("a") | total.s()  # type: ignore[operator]
    _ = label.s(1, "n") | join.s()  # type: ignore[operator]
    _ = group(count.s("a"), count.s("b")) | double.s()  # type: ignore[operator]
    _ = group(count.s("a"), count.s("b")) | join.s()  # type: ignore[operator]


async def sends() -> None:
    ctx = current()
    handle = assert_type(ctx.send("count", count.s("a")), Handle[int])
    assert_type(await ctx.asend("counts", group(count.s("a"))), Handle[list[int]])
    ctx.send_signal("tell", handle, "go")
    await ctx.asend_signal("tell", count.s("a"), "go", 1)
    ctx.send("count", count)  # type: ignore[arg-type]
    ctx.send_signal("tell", group(count.s("a")), "go")  # type: ignore[arg-type]


async def named_types(task_id: str) -> None:
    assert_type(app.handle(task_id), Handle[Any])
    assert_type(app.handle(task_id, type=Page), Handle[Page])
    assert_type(app.handle(task_id, type=list[Page]).result(), list[Page])
    assert_type(current().wait_for_signal("page", "1d", type=Page), Page)
    assert_type(await current().await_signal("count", type=int), int)
    current().wait_for_signal("page", type=Page | None)


@app.task
def resize(path: str, width: int = 100, height: int = 100, quality: float = 0.8) -> bytes:
    return b""


async def many_calls(paths: list[str], rows: list[Any]) -> None:
    assert_type(resize.send_many((path,) for path in paths), list[Handle[bytes]])
    resize.options(queue="images").send_many([("a", 1), ("b", 2)])
    await resize.asend_many([("a", 1, 2, 0.5)])
    resize.send_many(rows)
    resize.send_many([(1,)])  # type: ignore[list-item]
    await resize.asend_many([("a", "wide")])  # type: ignore[list-item]


def priorities(number: int) -> None:
    for priority in (number, Priority.HIGH):
        resize.options(priority=priority)
    resize.options(priority="high")
    resize.options(priority="urgent")  # type: ignore[arg-type]
    app.task(priority="urgent")  # type: ignore[call-overload]


@app.resource
def connection() -> Iterator[int]:
    yield 1


@app.resource(open_timeout="10s")
async def session() -> AsyncIterator[str]:
    yield ""


assert_type(connection.get(), int)
assert_type(session.get(), str)


async def transactions() -> None:
    def record(session: Session, user: int) -> str:
        return current().idempotency_key

    async def arecord(session: AsyncSession, user: int) -> str:
        return ""

    once = Once(sessionmaker(), MetaData())
    async_once = Once(async_sessionmaker(), MetaData())
    assert_type(once.step("record", record, 1), str)
    assert_type(await async_once.astep("record", arecord, user=1), str)
    assert_type(await django_once.astep("record", Page, "url"), Page)
    once.step("record", record, "1")  # type: ignore[arg-type]
    django_once.step("record", Page, 1)  # type: ignore[arg-type]


@app.task
def first[Item](items: list[Item]) -> Item:
    return items[0]


@app.task(queue="other")
async def last[Item](items: list[Item]) -> Item:
    return items[-1]


@app.task(queue="other")
def second[Item](items: list[Item]) -> Item:
    return items[1]


def generic_tasks() -> None:
    second.send([1, 2])
    first.send([1])
    first.options(delay=1).send(["a"])
    last.send([1])
    identity.send(1)
    _ = first.s([1]) | double.s()
    first([1])


async def complete_calls(flow: Workflow[int]) -> None:
    ctx = current()
    assert_type(ctx.call("count", count.s("a")), int)
    assert_type(await ctx.acall("flow", flow), int)
    assert_type(ctx.call("chain", count.s("a") | label.s("n"), compensate=count.s()), str)
    assert_type(ctx.call("group", group(count.s("a"))), list[int])
    ctx.compensate("undo", label.si(1, "n"))
    ctx.call("count", count.s())  # type: ignore[arg-type]
    await ctx.acall("label", label.s("n"))  # type: ignore[arg-type]
    ctx.compensate("undo", count.s())  # type: ignore[arg-type]
    ctx.send("count", count.s())  # type: ignore[arg-type]


def progress_reports() -> None:
    ctx = current()
    ctx.progress(0.3, "rows")
    ctx.progress(text="loading")
    ctx.progress(3, 10)
    ctx.progress(3, 10, "rows")
    ctx.progress(3, 10, text="rows")
    ctx.progress(0.3, label="rows")  # type: ignore[call-overload]
