"""Short `def` tasks that are never stopped. Only a worker that runs `query` imports SQLAlchemy."""

from collections.abc import Callable
from functools import cache

from tq import App

app = App()


@app.handler("noop")
def noop(payload: bytes) -> bytes:
    return b""


@app.handler("query")
def query(payload: bytes) -> bytes:
    _prepare_transaction()()
    return b""


@cache
def _prepare_transaction() -> Callable[[], None]:
    from sqlalchemy import create_engine, text
    from sqlalchemy.orm import scoped_session, sessionmaker

    db = scoped_session(sessionmaker(create_engine("sqlite://")))

    def run() -> None:
        db.execute(text("SELECT 1")).one()
        db.commit()

    return run
