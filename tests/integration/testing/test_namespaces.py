"""Namespaces under the `tq_app` and `tq_broker` fixtures."""

import pytest

from tq import App, BadRequest, Client

CONFLICT = "namespaces 'prod' and '(stg|default)', but tq_app has only one"


def echo_of(address, name="echo", **settings):
    return App(address, **settings).task(name=name)(lambda value: value)


def test_apps_in_one_named_namespace_need_no_setup(tq_app):
    client = tq_app.client
    first, second = echo_of("tq://a.invalid/prod"), echo_of("tq://b.invalid/prod", "other")

    assert [tq_app.finish(each.send(1)) for each in (first, second)] == [1, 1]
    assert (client.namespace(), len(client.list_tasks().tasks)) == ("prod", 2)


@pytest.mark.parametrize("address", ["tq://a.invalid/stg", "tq://a.invalid", None])
def test_a_second_namespace_fails_the_test(tq_app, address):
    echo_of("tq://a.invalid/prod").send(1)

    with pytest.raises(pytest.fail.Exception, match=CONFLICT):
        echo_of(address).send(2)
    with pytest.raises(pytest.fail.Exception, match=CONFLICT):
        tq_app.serve(App(address))


@pytest.mark.parametrize("is_async", [False, True])
def test_a_task_that_sends_to_a_second_namespace_fails_the_test(tq_app, is_async):
    echo = echo_of("tq://a.invalid/stg")

    async def asend():
        await echo.asend(1)

    App("tq://a.invalid/prod").task(name="send")(asend if is_async else lambda: echo.send(1).id).send()

    with pytest.raises(pytest.fail.Exception, match=CONFLICT):
        tq_app.drain()


def test_an_app_without_an_address_follows_the_running_task(tq_app):
    echo = echo_of(None)

    tq_app.finish(App("tq://a.invalid/prod").task(name="send")(lambda: echo.send(1).id).send())

    tq_app.assert_done(echo, 1)


def test_a_client_cannot_open_a_namespace_beside_that_of_tq_app(tq_app):
    with Client(f"{tq_app.address}/prod") as client, pytest.raises(BadRequest, match="without a path"):
        client.ping()


def test_tq_broker_creates_separate_namespaces_on_first_use(tq_broker):
    apps = [App(f"tq://{tq_broker.address}{path}") for path in ("/prod", "/stg", "")]
    handles = [app.task(name="t", unique="all")(lambda: None).options(delay="1h").send() for app in apps]

    tq_broker.advance("1h")

    assert len({each.id for each in handles}) == 3
    assert [each.status() for each in handles] == ["pending"] * 3
    for app in apps:
        app.close()
