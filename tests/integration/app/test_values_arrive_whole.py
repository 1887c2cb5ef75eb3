"""Values and failures arrive whole between tasks, and readers of a task see no secret of an exception."""

from dataclasses import make_dataclass
from functools import wraps
from subprocess import CalledProcessError
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from dateutil import tz

from tests.unit.app.values import errors_of_a_library as library
from tq import (
    App,
    BadRequest,
    Client,
    Encryption,
    Task,
    TaskFailed,
    current,
    group,
)
from tq.messages import ListSteps
from tq.model import ids
from tq.worker.embedded import ConnectOptions, Worker, WorkerOptions

URL = "https://pay.example/c?session=hunter2"


@pytest.fixture(params=["plain", "encrypted"])
def app(request):
    keys = Encryption({"k": b"x" * 32}) if request.param == "encrypted" else None
    return App("nowhere.invalid:1", encryption=keys)


def confirm():
    raise library.ConfirmPayment(URL)


def test_a_calling_task_gets_a_url_whole_and_readers_do_not(tq_app, app):
    child = app.task(name="child", max_retries=0)(confirm)
    middle = app.task(name="middle")(lambda: current().call("child", child.s()))
    seen = []

    @app.task
    async def order():
        for begin in (lambda: current().acall("call", middle.s()), lambda: current().astep("step", confirm)):
            try:
                await begin()
            except library.ConfirmPayment as error:
                seen.append(error.url)
        await current().asleep("replay", "1h")

    handle, pages = order.send(), group(child.s(), return_exceptions=True).send()
    tq_app.finish(handle)

    assert len(seen) >= 4 and set(seen) == {URL}
    shown = [tq_app.client.get_task(each).view for each in (pages.id, tq_app.tasks(child)[0].task_id)]
    assert "hunter2" not in repr([shown, tq_app.client.call(ListSteps(ids.from_text(handle.id), 0, 10_000))])
    (failure,) = pages.result()
    if app.encryption is None:
        with pytest.raises(AttributeError, match="only a calling task"):
            _ = failure.url
    else:
        assert failure.url == URL


def test_the_worker_warns_of_an_attribute_that_is_lost(tq_app, app, caplog):
    name = f"stderr_{app.encryption is None}"

    @app.task(max_retries=0)
    def convert():
        raise library.Declined(code=library.Reason.STOLEN, **{name: b"x" * 24_000})

    with pytest.raises(library.Declined) as raised:
        tq_app.finish(convert.send())

    assert raised.value.code is library.Reason.STOLEN
    assert f"'{name}' was too large" in caplog.text


def test_a_caller_passes_on_the_failure_of_a_command_whose_output_is_lost(tq_app, app):
    @app.task(max_retries=0)
    def convert():
        raise CalledProcessError(3, "convert", stderr=b"x" * 24_000)

    caller = app.task(name="caller")(lambda: current().call("convert", convert.s()))

    with pytest.raises(CalledProcessError) as raised:
        tq_app.finish(caller.send())
    assert raised.value.returncode == 3


def test_an_exception_group_gives_a_plain_failure(tq_app, app):
    @app.task(max_retries=0)
    def both():
        raise ExceptionGroup("both", [KeyError(), ValueError()])

    with pytest.raises(TaskFailed) as raised:
        tq_app.finish(both.send())
    assert type(raised.value) is TaskFailed


def test_an_annotated_tuple_arrives_as_one_also_as_a_result(tq_app, app):
    @app.task
    def flip(size: tuple[int, int]) -> tuple[int, int]:
        assert type(size) is tuple
        return size[::-1]

    @app.task
    async def kind(items: list[int]) -> str:
        return type(items).__name__

    @app.batch()
    def flip_all(sizes: list[tuple[int, int]]) -> list[tuple[str]]:
        return [(type(size).__name__,) for size in sizes]

    caller = app.task(name="caller")(lambda: current().call("flip", flip.s((1, 2))) == (2, 1))

    assert tq_app.finish(flip.send((1, 2))) == (2, 1) == tq_app.tasks(flip)[0].result
    assert tq_app.finish(group(flip.s((1, 2)) | flip.s(), kind.s((1, 2))).send()) == [(1, 2), "list"]
    assert tq_app.finish((flip.s((1, 2)) | kind.s()).send()) == "list"
    assert tq_app.finish(flip_all.send((1, 2))) == ("tuple",)
    assert tq_app.finish(caller.send()) is True


def test_a_list_stays_one_if_a_decorator_shifts_the_positions(tq_app, app):
    def place(size: tuple[int, int], items: list[int]):
        return type(items).__name__

    task = app.task(wraps(place)(lambda *args: place((0, 0), *args)))

    assert tq_app.finish(task.send([1, 2])) == "list"


def release(app, is_batch, *fields):
    cls = make_dataclass("Pay", fields, module=__name__)

    def pay(order):
        return repr(order)

    async def pay_all(orders):
        return list(map(repr, orders))

    pay.__annotations__ = {"order": cls}
    pay_all.__annotations__ = {"orders": list[cls]}
    own = App("nowhere.invalid:1", encryption=app.encryption)
    return cls, own.batch(name="pay")(pay_all) if is_batch else own.task(name="pay")(pay)


@pytest.mark.parametrize("is_batch", [False, True])
def test_an_older_worker_parks_a_task_with_a_newer_field(tq_app, app, is_batch):
    Pay, newer = release(app, is_batch, "cents", "currency")  # noqa: N806
    _, older = release(app, is_batch, "cents")
    handle = newer.send(Pay(5, "JPY"))

    tq_app.serve(older._connection.owner)
    with pytest.raises(TaskFailed, match=r"parked.*'currency'.*removed on purpose"):
        tq_app.finish(handle)
    tq_app.serve(newer._connection.owner)
    assert tq_app.finish(handle) == "Pay(cents=5, currency='JPY')"


def test_a_timeout_of_none_is_refused(tq_app):
    task = App().task(name="task")(lambda: None)
    client: Client = tq_app.client
    for send in (
        lambda: App().task(timeout=None)(confirm),
        lambda: task.options(timeout=None),
        lambda: Task("task", timeout=None),
        lambda: client.submit_task("task", b"", timeout=None),
    ):
        with pytest.raises(BadRequest, match="timeout is None"):
            send()


async def test_a_worker_refuses_middleware_that_skips_a_kind_of_task():
    app = App()
    app.task(confirm)

    @app.middleware
    async def set_tenant(call, ctx):
        return await call()

    with pytest.raises(BadRequest, match=r"(?s)confirm.*\ndef wrap\(call, ctx\)"):
        Worker(app, WorkerOptions(), ConnectOptions(("nowhere.invalid:1",), api_key="", tls=None))


def test_a_cron_with_a_zone_of_dateutil_fires(tq_app, app):
    nightly = app.cron("0 3 * * *", tz=tz.gettz("Europe/Paris"), name="nightly")(lambda: None)
    tq_app.serve(app)

    tq_app.run_for("24h")

    tq_app.assert_done(nightly)


# Stubs


async def fail_later(to):
    assert to == "nobody"


@pytest.mark.parametrize(
    "stub",
    [lambda to: pytest.fail("mailed"), fail_later, lambda to: fail_later(to), Mock().assert_called_with],
)
@pytest.mark.parametrize("waits", [False, True])
def test_a_failed_assertion_in_a_stub_fails_the_test(tq_app, stub, waits):
    app = App()
    mail = app.task(name="mail")(lambda to: None)
    sign_up = app.task(name="sign_up")(lambda: mail.send("ann").result() if waits else mail.send("ann").id)
    tq_app.stub(mail, stub)
    sign_up.send()

    with pytest.raises((AssertionError, pytest.fail.Exception), match=r"mailed|nobody|not called|Not called"):
        tq_app.run_for("1h")


@pytest.mark.parametrize("kind", [Mock, MagicMock, AsyncMock])
def test_a_mock_returns_none_unless_it_is_told_otherwise_and_its_errors_are_retried(tq_app, kind):
    mail = App().task(name="mail")(lambda to: None)

    tq_app.stub(mail, kind())
    assert tq_app.finish(mail.send("ann")) is None
    tq_app.stub(mail, kind(side_effect=[OSError(), (1, 2)]))
    assert tq_app.finish(mail.send("ann")) == [1, 2]
