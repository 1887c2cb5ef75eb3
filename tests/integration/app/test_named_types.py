"""`type=` converts a result or a signal, whether it was sent as an object or as JSON."""

from dataclasses import dataclass
from datetime import date

import pytest

from tests.support.admin import Admin
from tq import App, BadRequest, Encryption, current


@dataclass
class Approval:
    by: str
    until: date


APPROVAL, AS_JSON = Approval("ops", date(2030, 1, 2)), {"by": "ops", "until": "2030-01-02"}
app = App()


@app.task
def echo(value):
    return value


@app.task
def approve():
    return current().wait_for_signal("approved", type=Approval).until


@app.task
async def approve_all():
    return [each.until for each in await current().await_signal("approved", type=list[Approval])]


@pytest.mark.parametrize(
    ("sent", "hint", "read"),
    [
        (APPROVAL, Approval, APPROVAL),
        (AS_JSON, Approval, APPROVAL),
        ({"by": "ops", "until": APPROVAL.until}, Approval, APPROVAL),
        ({1: [APPROVAL, AS_JSON]}, dict[int, list[Approval]], {1: [APPROVAL, APPROVAL]}),
        ((1, b"\xff"), tuple[int, bytes], (1, b"\xff")),
        (None, Approval | None, None),
    ],
)
def test_a_reader_without_the_task_gets_the_type_that_it_names(tq_app, sent, hint, read):
    task_id = echo.send(sent).id
    tq_app.drain()
    assert App().handle(task_id, type=hint).result(30) == read


def test_a_result_that_does_not_fit_is_an_error_that_names_the_field(tq_app):
    task_id = echo.send({"by": "ops", "until": "soon"}).id
    tq_app.drain()
    with pytest.raises(BadRequest, match=r"does not fit the type Approval: .*until"):
        app.handle(task_id, type=Approval).result(30)


def test_the_error_does_not_quote_an_encrypted_value(tq_app):
    private = App(encryption=Encryption({"k": bytes(32)}))
    task_id = private.task(name="secret")(lambda: {"hunter2": "x"}).send().id
    tq_app.drain()
    with pytest.raises(BadRequest, match=r"does not fit the type dict\[str, int\]$"):
        private.handle(task_id, type=dict[str, int]).result(30)


@pytest.mark.parametrize("options", [{"type": "Approval"}, {"type": APPROVAL}, {"type": int, "is_raw": True}])
def test_what_is_not_a_type_is_rejected_at_once(options):
    with pytest.raises(BadRequest, match="type"):
        app.handle("00000000-0000-7000-8000-000000000000", **options)


def test_a_signal_that_does_not_fit_is_skipped_and_one_in_json_is_converted(tq_app):
    handle = approve.send()
    handle.signal("approved", "yes")
    Admin(tq_app.address).document("signal", handle.id, "approved", '{"by": "ops", "until": "2030-01-02"}')
    assert tq_app.finish(handle) == APPROVAL.until


def test_an_async_task_names_a_generic_type(tq_app):
    handle = approve_all.send()
    handle.signal("approved", [APPROVAL, AS_JSON])
    assert tq_app.finish(handle) == [APPROVAL.until] * 2
