"""A failed attempt leaves no write in a scoped SQLAlchemy session for its retry or the next task."""

import pytest

JOBS = """
    from sqlalchemy import create_engine, insert, orm, select, text

    class Base(orm.DeclarativeBase): ...

    class Debit(Base):
        __tablename__ = "debits"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        cents: orm.Mapped[int]

    from tq.integrations.sqlalchemy import Once

    engine = create_engine("sqlite:///shop.db")
    db = orm.scoped_session(orm.sessionmaker(engine, expire_on_commit=False))
    once, cache = Once(db, Base.metadata), []

    @app.task
    def prepare():
        Base.metadata.create_all(engine)
        db.add(row := Debit(cents=1))
        db.commit()
        cache.append(row)

    WRITES = {
        "add": lambda: db.add(Debit(cents=5)),
        "flush": lambda: (db.add(Debit(cents=5)), db.flush()),
        "assign": lambda: setattr(db.get(Debit, 1), "cents", 5),
        "delete": lambda: db.delete(db.get(Debit, 1)),
        "statement": lambda: db.execute(insert(Debit).values(cents=5)),
        "text": lambda: db.execute(text("update debits set cents = 5")),
        "connection": lambda: db.connection().exec_driver_sql("INSERT INTO debits VALUES (7, 5)"),
        "read": lambda: db.scalars(select(Debit)).all(),
    }

    @app.task
    def fail(write):
        WRITES[write]()
        raise ValueError

    @app.batch(size=1, wait=0.01)
    def fail_in_batch(items):
        WRITES["add"]()
        raise ValueError

    @app.task
    def succeed(write):
        WRITES[write]()

    @app.task
    def pay():
        once.step("pay", lambda session: session.add(Debit(cents=2)))

    @app.task
    def write_in_step(write, is_committed):
        row = db.get(Debit, 1)
        change = WRITES.get(write) or (lambda: setattr(row, "cents", 5))
        current().step("write", lambda: (change(), is_committed and db.commit()) and None)
        current().sleep("nap", 0.01)

    @app.task
    def write_around_wait():
        WRITES["add"]()
        current().step("read", lambda: len(WRITES["read"]()))
        current().sleep("nap", 0.01)
        db.commit()

    @app.task
    def commit():
        is_cached = "cents" in vars(cache[0])
        db.commit()
        return is_cached, db.scalars(select(Debit.cents)).all()
"""


@pytest.mark.parametrize("kind", ["thread", "process"])
def test_writes_are_rolled_back_and_cached_rows_are_kept_otherwise(project, kind):
    project.write(JOBS)
    project.start("--kind", kind, "--concurrency", "1")
    project.result(project.send("prepare"))

    def commit_after(*task):
        assert project.finished(project.send(*task)).error.startswith("ValueError")
        return project.result(project.send("commit"))

    assert commit_after("fail", "read") == [True, [1]]
    for write in ("add", "flush", "assign", "delete", "statement", "text", "connection"):
        assert commit_after("fail", write)[1] == [1], write
    assert commit_after("fail_in_batch", 1)[1] == [1]


def test_an_earlier_tasks_read_or_a_write_outside_steps_stops_no_step(project):
    project.write(JOBS)
    project.start("--kind", "thread", "--concurrency", "1")

    for task in (["prepare"], ["succeed", "read"], ["pay"], ["write_around_wait"]):
        project.result(project.send(*task))

    assert project.result(project.send("commit"))[1] == [1, 2, 5]


def test_a_step_that_leaves_its_writes_uncommitted_is_not_saved(project):
    project.write(JOBS)
    project.start("--kind", "thread", "--concurrency", "1")
    project.result(project.send("prepare"))

    for write in ("add", "flush", "assign", "delete", "statement", "text", "a row that was loaded before"):
        task = project.finished(project.send("write_in_step", write, False))
        assert (task.status, len(task.attempts)) == ("dead_letter", 1), write
        assert "commit inside the function, or use once.step" in task.error
    project.result(project.send("write_in_step", "read", False))
    project.result(project.send("write_in_step", "add", True))

    assert project.result(project.send("commit"))[1] == [1, 5]
