"""What `once.step` promises in every framework and database, blocking and async, under `tq_app`."""

from contextlib import suppress

import pytest

from tests.system.integrations.once.databases import entries, query
from tq import App, BadRequest, Encryption, Fatal, TaskFailed, current

CONFLICTS = {
    "postgresql": "DO $$ BEGIN RAISE serialization_failure; END $$",
    "mysql": "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
}


def new_app():
    return App(encryption=Encryption({"k1": bytes(32)}))


def write(db, name="paid"):
    db.write(name)
    return name


def fail(*_):
    raise LookupError("no such user")


def shrinking_loop(unpaid):
    async def body(step):
        for name in list(unpaid):
            await step("record", write, name)
            unpaid.remove(name)
            if name == "a":
                raise ConnectionError

    return body


def assert_refused(tq_app, url, handle, text):
    with pytest.raises(TaskFailed, match=text) as failure:
        tq_app.finish(handle)
    assert failure.value.cause == "fatal"
    assert entries(url) == query(url, "SELECT id FROM tq_once") == []


class Forms:
    @pytest.fixture(params=["blocking", "async"])
    def send(self, request, shop, monkeypatch):
        """Send a task that runs `await body(step)`."""
        monkeypatch.setattr("tq.integrations.once.FIRST_PAUSE_S", 0)

        async def blocking_step(*args):
            return shop.step(*args)

        def send(body):
            async def async_task():
                return await body(shop.astep)

            def blocking_task():
                with pytest.raises(StopIteration) as stop:
                    body(blocking_step).send(None)
                return stop.value.value

            return shop.app.task(name="bill")(
                async_task if request.param == "async" else blocking_task
            ).send()

        return send


class Contract(Forms):
    def test_a_repeat_returns_the_stored_result_and_restores_its_tasks(self, tq_app, shop, url, send):
        receipt = shop.app.task(name="receipt")(lambda name: name)
        results = []

        def record(db):
            with suppress(LookupError), db.savepoint():
                db.send(receipt, "undone")
                fail()
            with db.savepoint():
                db.send(receipt, "kept")
            return write(db, f"secret {len(results)}")

        async def body(step):
            results.append(await step("record", record))
            results.append(await step("record", record))
            raise Fatal

        handle = send(body)
        tq_app.drain()
        shop.relay()
        handle.retry(from_step="record")
        tq_app.drain()

        assert results == entries(url) * 2 == ["secret 0", "secret 1"] * 2
        assert query(url, f"SELECT count(*) FROM {self.outbox_table}") == [2]  # noqa: S608
        shop.relay()
        assert [each.args for each in tq_app.tasks(receipt)] == [("kept",)] * 2
        assert query(url, "SELECT task_id FROM tq_once") == [handle.id] * 2
        assert b"secret" not in b"".join(query(url, "SELECT outcome FROM tq_once"))

    def test_an_error_rolls_back_and_allows_a_fallback(self, tq_app, url, send):
        async def body(step):
            with pytest.raises(LookupError):
                await step("record", lambda db: fail(write(db)))
            await step("fall back", write, "fallback")

        tq_app.finish(send(body))

        assert entries(url) == ["fallback"]

    def test_an_error_after_the_commit_does_not_reach_the_task(self, tq_app, url, send):
        handle = send(lambda step: step("record", lambda db: db.on_commit(fail) or write(db)))
        tq_app.drain(raise_on_failure=True)

        assert [handle.result()] == entries(url) == ["paid"]

    @pytest.mark.parametrize(
        ("cure", "written"),
        [("DELETE FROM tq_once", ["a", "b"]), ("UPDATE tq_once SET arguments = ''", ["a"])],
    )
    def test_other_arguments_park_the_task_for_an_operator(self, tq_app, url, send, cure, written):
        unpaid = ["a", "b"]

        async def body(step):
            result = await step("record", write, unpaid[0])
            if unpaid[0] == "a":
                del unpaid[0]
                raise Fatal
            return result

        handle = send(body)
        tq_app.drain()
        handle.retry(from_step="record")
        with pytest.raises(TaskFailed, match=r"parked.*other arguments"):
            tq_app.finish(handle)
        query(url, cure)
        tq_app.advance("1h")

        assert (tq_app.finish(handle), entries(url)) == (written[-1], written)

    def test_a_loop_over_a_shrinking_list_is_parked_instead_of_skipping_an_item(self, tq_app, url, send):
        with pytest.raises(TaskFailed, match=r"parked.*other arguments"):
            tq_app.finish(send(shrinking_loop(["a", "b", "c"])))

        assert entries(url) == ["a"]

    def test_so_is_one_whose_name_was_used_only_once(self, tq_app, send):
        with pytest.raises(TaskFailed, match=r"parked.*other arguments"):
            tq_app.finish(send(shrinking_loop(["a", "b"])))

    def test_misuse_writes_nothing(self, tq_app, shop, url, send):
        misuses = [
            (lambda db: db.commit(), "must not commit"),
            (lambda db: db.rollback(), "must not commit"),
            (lambda db: db.rollback() or write(db), "must not commit"),
            (lambda db: db.execute("ROLLBACK"), "must not commit"),
            (lambda db: current().sleep("nap", 1), "cannot contain steps"),
            (lambda db: shop.step("inner", write), "cannot contain steps"),
            (lambda db: current().publish("stage", "paid"), "cannot publish"),
            (lambda db: object(), "cannot serialize"),
        ]

        async def body(step):
            for misuse, text in misuses:
                with pytest.raises(BadRequest, match=text):
                    await step("record", lambda db, misuse=misuse: write(db) and misuse(db))
            await step("record", lambda db: write(db) and bytes(10 * 2**20))

        assert_refused(tq_app, url, send(body), "PayloadTooLarge")

    def test_outside_a_task_it_is_an_ordinary_transaction(self, shop, url):
        with pytest.raises(LookupError):
            shop.step("record", lambda db: fail(write(db)))

        assert [shop.step("record", write), shop.step("record", write)] == entries(url)
        assert query(url, "SELECT id FROM tq_once") == []

    def test_prune_deletes_only_old_rows(self, tq_app, shop, url, monkeypatch):
        monkeypatch.setattr("tq.integrations.once.BATCH_ROWS", 2)
        tq_app.finish(shop.app.task(name="bill")(lambda: [shop.step(name, write) for name in "abcd"]).send())
        query(url, "UPDATE tq_once SET created_at = '2020-01-01 00:00:00' WHERE step <> 'd'")

        assert (shop.once.prune("36500d"), shop.once.prune()) == (0, 3)
        assert query(url, "SELECT step FROM tq_once") == ["d"]
        for age in (45, "40000d", "soon"):
            with pytest.raises(BadRequest, match="older_than"):
                shop.once.prune(age)


class SqlAlchemyContract(Contract):
    outbox_table = "tq_outbox"

    @pytest.mark.parametrize("options", [{"isolation_level": "AUTOCOMMIT"}])
    def test_autocommit_is_refused(self, tq_app, url, send):
        assert_refused(tq_app, url, send(lambda step: step("record", write)), "AUTOCOMMIT")


class ServerContract(Forms):
    """SQLite has no connection to lose, and no deadlocks."""

    @pytest.mark.parametrize(
        ("lost", "stays_down", "written"),
        [
            ("reply", False, "paid"),
            ("request", False, "fallback"),
            ("reply", True, "paid"),
            ("request", True, "paid"),
        ],
    )
    def test_a_fallback_follows_only_a_commit_that_has_certainly_failed(
        self, tq_app, url, proxy, send, lost, stays_down, written
    ):
        def record(db):
            if current().attempt == 1:
                proxy.loses, proxy.stays_down = lost, stays_down
            return write(db)

        async def body(step):
            try:
                return await step("record", record)
            except Exception:  # noqa: BLE001  as an application might
                return await step("fall back", write, "fallback")

        handle = send(body)
        if stays_down:
            with pytest.raises(TaskFailed, match=r"InDoubt.*whether step 'record' has committed: \w+Error"):
                tq_app.drain(raise_on_failure=True)
            proxy.is_down = False

        assert [tq_app.finish(handle)] == entries(url) == [written]
        assert not proxy.loses

    def test_a_plain_step_doubles_if_the_commits_reply_is_lost(self, tq_app, shop, url, proxy):
        def record(db):
            proxy.loses, proxy.stays_down = "reply" * (current().attempt == 1), False
            write(db)

        tq_app.finish(shop.app.task(name="bill")(lambda: current().step("record", shop.plain, record)).send())

        assert entries(url) == ["paid", "paid"]

    def test_a_conflict_is_tried_eight_times_in_each_attempt(self, tq_app, url, send):
        attempts = []

        def record(db):
            attempts.append(current().attempt)
            write(db)
            if len(attempts) < 10:
                db.execute(CONFLICTS[url.drivername])

        tq_app.finish(send(lambda step: step("record", record)))

        assert (attempts, entries(url)) == ([1] * 8 + [2] * 2, ["paid"])
