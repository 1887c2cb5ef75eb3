"""`--check-replay`, on the tasks of an in-memory broker and on saved histories."""

import asyncio

import pytest

from tq import App, Encryption, Rejected, current
from tq.errors import BadRequest
from tq.worker.main import main
from tq.worker.replay_check import command, histories
from tq.worker.replay_check.command import CheckOptions, check_replay

KEYS = Encryption({"k": bytes(32)})


@pytest.fixture
def loop_kind():
    return "asyncio"


@pytest.fixture
def effects():
    return []


@pytest.fixture
def version(tq_app, effects):
    def define(name="charge", address=tq_app.address):
        app = App(address, encryption=KEYS)

        def act(value):
            effects.append(value)
            return f"secret {value}"

        def pay(order_id):
            current().step(f"{name} {order_id}", act, order_id)
            current().wait_for_signal("approved")
            effects.append("after the wait")

        @app.task(name="order")
        def order(order_id):
            current().emit("ordered")
            current().step("pay", pay, order_id)
            current().step("ship", act, "ship")

        @app.task(name="trip")
        async def trip():
            await asyncio.gather(current().astep(name, act, "trip"), current().asleep("wait", "1d"))

        return app, order, trip

    return define


def check(app, **options):
    return asyncio.run(check_replay(app, CheckOptions(**options)))


@pytest.fixture
def handles(tq_app, version, effects):
    _, order, trip = version()
    sent = [*map(order.send, range(4)), trip.send()]
    tq_app.drain()
    sent[0].signal("approved")
    order.send(9)
    effects.clear()
    return sent


def test_code_that_fits_passes_and_changes_nothing(tq_app, version, handles, effects):
    before = [tq_app.client.list_steps(each.id) for each in handles]

    report = check(version()[0])

    assert report.lines() == [
        "order: 4 fit",
        "trip: 1 fit",
        "",
        "This code fits all 5 tasks that it replayed.",
    ]
    assert (effects, [tq_app.client.list_steps(each.id) for each in handles]) == ([], before)


def test_mismatches_are_listed_by_cause(version, handles, effects):
    report = check(version("bill")[0])

    title, cause, examples, *rest = report.lines()
    assert (report.mismatches, title, effects) == (5, "order: 4 of 4 would be parked", [])
    assert cause.startswith("      4  this code starts step 'pay/bill ")
    assert sum(each.id in examples for each in handles) == 3
    assert handles[-1].id in rest[2]


def test_a_cause_that_two_lines_have_is_listed_once(tq_app):
    def define(currency):
        app = App(tq_app.address)

        @app.task(name="pay")
        def pay(is_express):
            if is_express:
                current().step("charge", str, f"20 {currency}")
            else:
                current().step("charge", str, f"10 {currency}")
            current().wait_for_signal("shipped")

        return app, pay

    define("EUR")[1].send_many([(True,), (False,)])
    tq_app.drain()

    assert check(define("USD")[0]).lines()[1].startswith("      2  step 'charge' was saved for other")


def test_every_page_of_tasks_is_checked(version, handles, monkeypatch):
    monkeypatch.setattr(histories, "PAGE_TASKS", 1)

    assert check(version()[0]).lines()[0] == "order: 4 fit"


def test_saved_histories_stay_encrypted_and_need_no_broker(version, handles, tmp_path):
    check(version()[0], save=tmp_path / "saved")
    files = list((tmp_path / "saved").iterdir())

    assert len(files) == 5 and not any(b"secret" in each.read_bytes() for each in files)
    assert check(version(address="nowhere.invalid:1")[0], source=tmp_path).mismatches == 0
    assert check(version("bill", "nowhere.invalid:1")[0], source=tmp_path).mismatches == 5
    assert "no such task" in check(App("nowhere.invalid:1"), source=tmp_path).lines()[1]


def test_one_file_can_be_checked_and_hidden_files_are_skipped(version, handles, tmp_path):
    check(version()[0], save=tmp_path)
    one = tmp_path / f"{handles[1].id}.history"
    one.with_name(f"._{one.name}").write_bytes(b"\x00\x05\x16\x07")
    changed = version("bill")[0]

    assert (check(changed, source=one).mismatches, check(changed, source=tmp_path).mismatches) == (1, 5)


@pytest.mark.parametrize("content", [None, b"", b"\x81\xa6format\x02", b"\x81\xa6format\x01", b"text"])
def test_a_missing_or_damaged_history_does_not_pass(version, tmp_path, content):
    if content is not None:
        (tmp_path / "a.history").write_bytes(content)

    with pytest.raises(BadRequest, match=r"has no \.history files|a\.history is not a saved history"):
        check(version()[0], source=tmp_path)


def test_a_replay_that_hangs_is_reported(tq_app, handles, monkeypatch):
    monkeypatch.setattr(command, "REPLAY_SECONDS_MAX", 0.01)
    app = App(tq_app.address, encryption=KEYS)

    @app.task(name="trip")
    async def trip():
        await asyncio.Event().wait()

    assert "did not end within" in check(app).lines()[1]


@pytest.mark.parametrize(
    "arguments", [["--save", "out"], ["--check-replay", ".", "--save", "out"], ["--check-replay", "--dev"]]
)
def test_flags_that_do_not_combine_are_refused(arguments, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["jobs:app", *arguments])

    assert "--check-replay" in capsys.readouterr().err.splitlines()[-1]


def loader(tq_app, batch, name="load", **options):
    app = App(tq_app.address)

    @app.task(name=name, **options)
    def load():
        for number, start in enumerate(range(0, 12, batch)):
            current().step(f"batch {number}", len, list(range(start, start + batch)))
            current().wait_for_signal("next")

    return app, load


def test_other_arguments_fail_the_check_unless_the_task_is_lenient(tq_app):
    _, load = loader(tq_app, 4)
    load.send(), load.send()
    tq_app.drain()

    same, changed = (check(loader(tq_app, batch)[0]) for batch in (4, 6))
    lenient = check(loader(tq_app, 6, replay="lenient")[0])

    assert (same.mismatches, changed.mismatches, lenient.mismatches) == (0, 2, 0)
    assert changed.lines()[1].endswith("ctx.renamed('batch 0', to='batch 0') before it")


@pytest.mark.parametrize("replay", ["strict", "lenient"])
def test_a_plain_send_is_found_and_not_made(tq_app, replay):
    app = App(tq_app.address, replay=replay)
    mail = app.task(name="mail")(lambda: None)
    app.task(name="greet")(lambda: [mail.send(), current().wait_for_signal("go")]).send()
    tq_app.drain()

    report = check(app)

    assert (report.mismatches, len(tq_app.tasks(mail))) == (replay == "strict", 1)
    assert "sends mail before the saved signal 'go'" in report.lines()[1]


def test_the_end_of_a_check_is_no_wait_for_a_finally_block(tq_app):
    app = App(tq_app.address)
    mail = app.task(name="mail")(lambda: None)

    @app.task(name="work")
    def work():
        try:
            current().step("first", int)
            current().step("second", int, "no number")
        finally:
            mail.send()

    work.send()
    tq_app.drain()

    assert (check(app).mismatches, len(tq_app.tasks(mail))) == (0, 1)


def test_the_tasks_of_a_fallback_are_checked(tq_app):
    app, names = App(tq_app.address), ["charge"]
    app.fallback(lambda payload: [current().step(names[-1], int), current().wait_for_signal("go")])
    tq_app.serve(app)
    tq_app.client.submit_task("shop.order", b"")
    tq_app.drain()
    names.append("bill")

    assert check(app).lines()[0] == "shop.order: 1 of 1 would be parked"


def test_a_fallback_is_checked_on_the_tasks_of_the_queues_that_its_worker_serves(tq_app):
    for queue in ("default", "other"):
        loader(tq_app, 4, f"in {queue}", queue=queue)[1].send()
    tq_app.drain()
    app = App(tq_app.address)
    app.fallback(lambda payload: None)

    assert check(app, queues=("celery",)).mismatches == 0
    assert check(app, queues=("other",)).lines()[0] == "in other: 1 of 1 would be parked"


def test_a_type_with_saved_steps_that_the_code_lacks_gets_a_warning_and_is_not_saved(tq_app, tmp_path):
    app, load = loader(tq_app, 4)
    load.send()
    loader(tq_app, 4, "elsewhere", queue="other")[1].send()
    app.task(name="plain")(lambda: None).options(delay="1h").send()
    tq_app.drain()

    report = check(loader(tq_app, 4, "moved")[0], save=tmp_path)

    (warning,) = [line for line in report.lines() if line.startswith("warning")]
    assert warning.startswith("warning: load has unfinished tasks") and "aliases=" in warning
    assert (report.mismatches, list(tmp_path.iterdir())) == (0, [])
    assert "warning" not in "".join(check(loader(tq_app, 4, "moved", aliases=["load"])[0]).lines())


@pytest.mark.parametrize(("answer", "mismatches"), [("reply", 0), ("reject", 1)])
def test_a_check_compares_only_the_kind_of_an_answer(tq_app, answer, mismatches):
    def define(answer, value):
        app = App(tq_app.address)

        @app.task(name="session")
        def session():
            while message := current().receive("next", {"say": int}):
                getattr(message, answer)(value)

        return app, session

    handle = define("reply", "old")[1].send()
    handle.ask("say", 1)
    with pytest.raises(Rejected):
        handle.ask("say", [])
    before = tq_app.client.list_steps(handle.id)

    assert check(define(answer, "new")[0]).mismatches == mismatches
    assert tq_app.client.list_steps(handle.id) == before


@pytest.mark.parametrize("replay", ["strict", "lenient"])
def test_a_retried_loop_that_skips_its_finished_items_is_told_how_to_go_on(tq_app, replay):
    app, pending = App(tq_app.address), ["ann", "bob"]

    def send(user):
        if user == "bob":
            raise ConnectionError
        pending.remove(user)

    @app.task(name="mail", replay=replay)
    def mail():
        for user in list(pending):
            current().step(f"send {user}", send, user)

    tq_app.serve(app)
    mail.send()
    tq_app.drain()

    report = check(app)

    assert report.mismatches == (replay == "strict")
    assert report.lines()[1].endswith('on purpose, use replay="lenient"') == (replay == "strict")
