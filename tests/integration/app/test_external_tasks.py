"""Tasks that another language runs. A raw handler stands in for its worker, and returns plain data."""

from dataclasses import dataclass, field
from datetime import date

import msgpack
import pytest
from pydantic import VERSION, BaseModel, Field

import tq
from tq.model.metadata import CONVERT, INPUT_NAME, JSON_ARGUMENTS
from tq.model.payloads import call_form

app, other_language = tq.App(), tq.App()


@dataclass
class Page:
    on: date
    call: list
    input_name: str | None


@app.external
def render(url: str, dpi: int = 300) -> Page: ...


@other_language.handler("render")
def render_elsewhere(payload):
    name = tq.current()._running.delivery.metadata.get(INPUT_NAME)
    return msgpack.packb({"on": "2026-01-02", "call": msgpack.unpackb(payload), "input_name": name})


@app.task
def address() -> str:
    return "a.example"


@app.task
def year_of(page: Page) -> int:
    return page.on.year


@app.task
def parent(must_fail: bool) -> int:
    page = tq.current().call("render", render.s("x"), compensate=year_of.s())
    if must_fail:
        raise tq.Fatal
    return page.on.year


@app.task
def relay(on: date) -> list:
    return [on.year, tq.current().call("child", metadata.s())]


@app.task
def metadata() -> dict:
    return dict(tq.current()._running.delivery.metadata)


class Profile(BaseModel):
    page_size: int = Field(10, alias="pageSize")


@dataclass
class Account:
    profile: Profile
    visits: int = field(init=False, default=0)


@app.external
def load_account() -> Account: ...


@other_language.handler("load_account")
def load_account_elsewhere(_payload):
    return msgpack.packb({"profile": {"page_size": 50}, "visits": 3})


@app.task
def page_size(account: Account) -> int:
    return account.profile.page_size


@pytest.fixture(autouse=True)
def _served(tq_app):
    tq_app.serve(other_language)


@pytest.mark.parametrize(
    "send",
    [
        lambda: render.send("x"),
        lambda: render.options(priority="high").send(url="x"),
        lambda: render.send_many([("x",)])[0],
        lambda: app.submit_many([render.prepare("x")])[0],
        lambda: render.s("x").send(),
    ],
)
def test_it_is_sent_with_keywords_and_defaults_and_its_result_is_converted(tq_app, send):
    assert tq_app.finish(send()) == Page(date(2026, 1, 2), [[], {"url": "x", "dpi": 300}], None)


@pytest.mark.parametrize(
    ("signature", "call", "input_name"),
    [
        (render.s(), [["a.example"], {"dpi": 300}], "url"),
        (render.s(72), [["a.example"], {"dpi": 72}], "url"),
        (render.s(url="x"), [["a.example"], {"url": "x", "dpi": 300}], None),
        (render.si("x"), [[], {"url": "x", "dpi": 300}], None),
    ],
)
def test_a_previous_result_stands_for_a_first_argument_that_is_left_out(tq_app, signature, call, input_name):
    page = tq_app.finish((address.s() | signature).send())

    assert (page.call, page.input_name) == (call, input_name)


def test_its_result_is_converted_wherever_python_receives_it(tq_app):
    assert tq_app.finish((render.s("x") | year_of.s()).send()) == 2026
    page, text = tq_app.finish(tq.group(render.s("x"), address.s()).send())
    assert (page.on.year, text) == (2026, "a.example")
    assert tq_app.finish(parent.send(False)) == 2026

    with pytest.raises(tq.TaskFailed):
        tq_app.finish(parent.send(True))
    assert [each.result for each in tq_app.tasks(year_of)] == [2026, 2026]


def test_a_call_from_typescript_is_converted_and_its_children_are_not(tq_app):
    tq_app.serve(app)
    payload = msgpack.packb([[], {"on": "2026-01-02"}])

    task_id = tq_app.client.submit_task(relay.name, payload, metadata={CONVERT: "1"})

    assert tq_app.finish(app.handle(task_id)) == [2026, {}]


@pytest.mark.skipif(VERSION.startswith(("2.8.", "2.9.", "2.10.")), reason="needs pydantic 2.11")
def test_a_record_can_be_sent_back_as_typescript_received_it(tq_app):
    account = tq_app.finish(load_account.send())

    assert (account.profile.page_size, account.visits) == (50, 3)
    assert tq_app.finish((load_account.s() | page_size.s()).send()) == 50


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        (msgpack.packb([[], {"account": {"profile": {"pageSize": 50}}}]), 50),
        (b'{"account": {"profile": {"page_size": 50}}}', 10),
    ],
)
def test_typescript_may_use_an_alias_and_json_must(tq_app, payload, expected):
    tq_app.serve(app)

    task_id = tq_app.client.submit_task(page_size.name, payload, metadata={CONVERT: "1"})

    assert tq_app.finish(app.handle(task_id)) == expected


def test_a_json_workflow_warns_of_a_result_that_it_does_not_convert(caplog):
    other = tq.App()

    @other.task(name="typed")
    def typed(page: Page): ...

    @other.task(name="plain")
    def plain(page: dict): ...

    for definition in other.definitions:
        definition.decode_arguments(msgpack.packb([[{}], {}]), {JSON_ARGUMENTS: call_form(None)})

    (warning,) = caplog.messages
    assert warning.startswith("typed expects a Page, but the previous result is a plain dict")


def test_its_app_does_not_serve_it():
    assert "render" not in app.registry()
    with pytest.raises(TypeError, match="render is external"):
        render("x")


def test_mistakes_are_refused_when_it_is_declared_or_sent():
    with pytest.raises(tq.BadRequest, match="missing a required argument: 'url'"):
        render.s().send()
    with pytest.raises(tq.BadRequest, match="positional parameter 'urls'"):
        tq.App().external(lambda *urls: None)
    with pytest.raises(tq.BadRequest, match="already registered"):
        app.task(name="render")(lambda: None)
    with pytest.raises(tq.BadRequest, match=r"task.prepare\(...\), not render.s"):
        app.submit_many([render.s("x")])
