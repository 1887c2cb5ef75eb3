"""A signal with a key is delivered once, however often it is sent."""

import asyncio

import pytest

from tq import App, BadRequest, current

app = App()


@app.task(unique="{user}")
def wallet(user):
    amounts = []
    while message := current().receive("next", ["deposit", "refund"], timeout="1h", close=True):
        amounts.append(message.value)
        message.reply(len(amounts))
    return amounts


@pytest.fixture(params=["handle.signal", "handle.asignal", "call.signal", "call.asignal"])
def send(request, tq_app):
    form, method = request.param.split(".")

    def send(*arguments, **options):
        sent = getattr(wallet.send("ann") if form == "handle" else wallet.s("ann"), method)(
            *arguments, **options, **({"start": True} if form == "call" else {})
        )
        if method == "asignal":
            asyncio.run(closing(sent))

    async def closing(sending):
        try:
            await sending
        finally:
            await tq_app.aclose()

    return send


def test_only_a_repeated_key_is_dropped(tq_app, send):
    for amount, key in [(1, None), (1, None), (2, "a"), (3, "a"), (4, "b")]:
        send("deposit", amount, key=key)
    send("refund", 5, key="b")

    assert tq_app.finish(wallet.send("ann")) == [1, 1, 2, 4]


def test_a_step_that_runs_again_deposits_once(tq_app):
    def deposit():
        wallet.s("ann").signal("deposit", 300, key=f"{current().task_id} refund", start=True)
        if current().attempt == 1:
            raise ConnectionError

    tq_app.finish(App().task(lambda: current().step("refund", deposit), name="refund").send())

    assert tq_app.finish(wallet.send("ann")) == [300]


def test_a_task_knows_the_key_of_an_ask_even_after_it_has_ended(tq_app):
    handle = wallet.send("ann")
    handle.ask("deposit", 1, key="a")
    assert tq_app.finish(handle) == [1]

    assert handle.signal("deposit", 2, key="a") is None


@pytest.mark.parametrize("key", ["", "k" * 201, 7])
def test_a_bad_key_starts_no_task(tq_app, key):
    with pytest.raises(BadRequest, match="1 to 200 characters"):
        wallet.s("ann").signal("deposit", 1, key=key, start=True)

    assert not tq_app.tasks(wallet)
