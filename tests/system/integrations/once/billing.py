"""The App of the workers in `scenarios`. In a worker with ONCE_HOLDS, tasks stop around their commits."""

import os
from functools import partial
from pathlib import Path

from sqlalchemy import make_url

from tests.support.waiting import wait_until
from tq import App, current

app = App()
url, directory = make_url(os.environ["ONCE_URL"]), Path(os.environ["ONCE_DIRECTORY"])
if os.environ["ONCE_FRAMEWORK"] == "django":
    from tests.system.integrations.once import django_shop

    django_shop.configure(url)
    shop = django_shop.Shop(app)
else:
    from tests.system.integrations.once import sqlalchemy_shop

    shop = sqlalchemy_shop.Shop(app, url)


def hold(name):
    if os.environ["ONCE_HOLDS"]:
        (directory / name).touch()
        wait_until((directory / "released").exists)


def record(db, name):
    db.write(name)
    db.send(receipt, name)
    if name.endswith("before"):
        db.block(partial(hold, name))
    else:
        db.on_commit(lambda: db.block(partial(hold, name)))
    return name


@app.task(name="blocking")
def bill(name):
    return shop.step("record", record, name)


@app.task(name="async")
async def abill(name):
    return await shop.astep("record", record, name)


@app.task(name="plain")
def control(name):
    current().step("record", shop.plain, record, name)
    return name


@app.task(name="receipt", queue="receipts")
def receipt(name):
    shop.step("record", lambda db: db.write(f"receipt for {name}"))


app.task(name="migrate")(lambda: shop.migrate())
app.task(name="relay")(lambda: shop.relay())
