"""A SQLModel row is sent only if all its columns are loaded."""

import pytest
from sqlmodel import Field, Session, SQLModel, create_engine

from tq import App, BadRequest
from tq.app.hints import warn_once

app = App()


class Request(SQLModel):
    format: str = "csv"


class Export(Request, table=True):
    id: int | None = Field(default=None, primary_key=True)


@app.task
def format_of(export: Export | Request):
    return export.format


@pytest.fixture
def session():
    warn_once.cache_clear()
    engine = create_engine("sqlite://")
    SQLModel.metadata.create_all(engine)
    with Session(engine) as session:
        yield session
    engine.dispose()


def test_unloaded_columns_are_refused_and_not_loaded(tq_app, session):
    session.add(row := Export(format="pdf"))
    session.commit()

    with pytest.raises(BadRequest, match=r"format, id; call session.refresh\(row\)"):
        format_of.send(row)

    assert not session.in_transaction()


def test_a_refreshed_row_arrives_with_one_warning_for_its_class(tq_app, session, caplog):
    session.add(row := Export(format="pdf"))
    session.commit()
    session.refresh(row)

    results = [tq_app.finish(format_of.send(each)) for each in (row, row, Request(format="pdf"))]

    assert results == ["pdf"] * 3
    assert caplog.text.count("pass its key or a plain model") == 1 and "not loaded" not in caplog.text
