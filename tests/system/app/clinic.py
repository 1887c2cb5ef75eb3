"""An application that hands a marked value to the broker in every way there is."""

import asyncio
import hashlib
import os

import tq

PLACES = """argument keyword result step exception attribute signal child compensation raw raw_result group
json_result schedule declared debounce unique prepared async process emitted error timeout breaker"""
SECRETS = {place: hashlib.sha256(place.encode()).hexdigest() for place in PLACES.split()}
KEY = b"clinic-key-material-0123456789ab"


class Declined(Exception):
    pass


def decline():
    error = Declined(SECRETS["exception"])
    error.card = SECRETS["attribute"]
    raise error


def make_app(address=None, *, is_encrypted=True):
    app = tq.App(address, encryption=tq.Encryption(keys={"k1": KEY}) if is_encrypted else None)

    @app.task(name="echo")
    def echo(*args, **kwargs):
        return [*args, *kwargs.values()]

    @app.task(name="look_up")
    def look_up(place):
        return SECRETS[place]

    @app.task(name="in_loop")
    async def in_loop(value):
        return await tq.current().astep("copy", str, value)

    @app.task(name="in_process", kind="process")
    def in_process(value):
        return tq.current().step("copy", str, value)

    @app.task(name="fails", kind="process", max_retries=0, breaker=tq.Breaker(1, "1h", key="{host}"))
    def fails(host):
        return int(SECRETS["error"])

    @app.task(name="hangs", timeout="100ms", max_retries=0)
    async def hangs():
        try:
            await asyncio.Event().wait()
        finally:
            raise Declined(SECRETS["timeout"])

    @app.handler("raw")
    def raw(payload):
        return payload + SECRETS["raw_result"].encode()

    @app.task(name="durable")
    def durable():
        ctx = tq.current()
        found = [ctx.step("read", SECRETS.get, "step")]
        ctx.emit(SECRETS["emitted"])
        ctx.compensate("undo", echo.si(SECRETS["compensation"]))
        try:
            ctx.step("charge", decline)
        except Declined as error:
            found += [*error.args, error.card]
        found += ctx.call("child", echo.s(SECRETS["child"]))
        return [*found, ctx.call("raw", raw.s(b"")).decode(), ctx.wait_for_signal("go")]

    app.schedules.declare("declared", tq.chain(echo.s(SECRETS["declared"])), every="1000h")
    app.echo, app.look_up, app.in_loop, app.in_process = echo, look_up, in_loop, in_process
    app.raw, app.durable, app.fails, app.hangs = raw, durable, fails, hangs
    return app


app = make_app(is_encrypted=bool(os.environ.get("CLINIC_IS_ENCRYPTED")))
