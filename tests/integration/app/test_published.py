"""`ctx.publish` through replays, failures and deploys, and its limits. `tests/model` has the combinations."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from enum import IntEnum, StrEnum
from uuid import UUID

import pytest

from tq import App, BadRequest, DecryptionFailed, Encryption, Offload, PayloadTooLarge, TaskFailed, current
from tq.app.steps.primitives import publish_thread
from tq.app.steps.primitives.run_values import RunValues
from tq.client.sync.published import PublishedReader
from tq.messages import LINEARIZABLE, SearchTasks
from tq.model.limits import PUBLISHED_BYTES_MAX


class Stage(StrEnum):
    PAID = "paid"


@pytest.fixture
def writes(monkeypatch):
    """Lists the values of each request. Only the handlers write, so the list does not depend on time."""
    found, acknowledge = [], RunValues.acknowledge

    def note(self, request, **options):
        found.append({entry.name: value for entry, value in request.values})
        acknowledge(self, request, **options)

    monkeypatch.setattr(publish_thread, "watch", lambda *_: None)
    monkeypatch.setattr(RunValues, "acknowledge", note)
    return found


def test_a_loop_writes_its_last_value_as_it_was_when_published(tq_app, app, writes):
    @app.task
    def count():
        for number in range(1_000):
            current().publish("done", items := [number])
        items.append("later")

    assert count.send().read("done") == [999]
    assert len(writes) == 1


def test_reads_are_linearizable_so_that_a_deposed_leader_cannot_answer(tq_app, app, monkeypatch):
    handle = app.task(name="pay")(lambda: current().publish("stage", "paid")).send()
    tq_app.finish(handle)
    levels = []
    read = PublishedReader._read

    def note(self, request, timeout_s):
        levels.append(request.consistency)
        return read(self, request, timeout_s)

    monkeypatch.setattr(PublishedReader, "_read", note)
    reader = app.client.published
    reader.read(handle.id, "stage")
    reader.read(handle.id, "stage", timeout="1m")
    reader.read_all(handle.id)

    assert set(levels) == {LINEARIZABLE}


def test_unchanged_values_are_not_written_by_replays_steps_or_rounds(tq_app, app, writes):
    @app.task
    def steady(rounds):
        ctx = current()
        ctx.publish("a", 1)
        ctx.sleep("pause", 1)
        ctx.publish("a", 1)
        if rounds:
            ctx.continue_as_new(rounds - 1)
        ctx.step("same", ctx.publish, "a", 1)

    tq_app.finish(steady.send(2))
    assert writes == [{"a": b"\x01"}, {"a": b""}]


def test_a_successful_retry_replaces_the_value_of_an_except_block(tq_app, app, effects):
    @app.task
    def sync():
        ctx = current()
        ctx.publish("health", "fine")
        ctx.step("open", int)
        try:
            ctx.step("sync", effects.failing, "sync")
        except ConnectionError:
            ctx.publish("health", "broken")
            raise

    handle = sync.send()
    assert handle.read("health") == "broken"
    tq_app.finish(handle)
    assert handle.read("health") == "fine"


def test_branches_that_have_reached_their_steps_but_lack_the_outcomes_have_not_caught_up(tq_app, app, writes):
    @app.task
    async def count():
        ctx, done = current(), []

        async def work(name):
            done.append(await ctx.astep(name, int))
            ctx.publish("done", len(done))
            if ctx.attempt > 1:
                await ctx.astep(f"new {name}", int)

        await asyncio.gather(*map(work, "abcd"))
        assert ctx.attempt > 1

    tq_app.finish(count.send())
    assert (counts := [each["done"] for each in writes]) == sorted(counts) and counts[-1] == b"\x04"


def two_stages(ctx):
    ctx.publish("stage", "new")
    ctx.step("check", lambda: ctx.step("inner", ctx.publish, "stage", "checked"))
    ctx.wait_for_signal("go")


def test_a_renamed_step_keeps_its_value_and_an_added_publish_appears(deploys):
    def renamed(ctx):
        ctx.renamed("check", to="verify")
        ctx.publish("stage", "new")
        ctx.publish("added", 1)
        ctx.step("verify", lambda: None)
        ctx.wait_for_signal("go")

    handle = deploys.start(two_stages)
    deploys.serve(renamed)
    deploys.wake()
    assert (handle.status(), handle.read("stage"), handle.read("added")) == ("completed", "checked", 1)


@pytest.mark.parametrize("rest", [lambda ctx: ctx.step("other", int), lambda ctx: 1 / 0, lambda ctx: None])
def test_a_run_that_is_parked_stores_nothing(deploys, rest):
    handle = deploys.start(two_stages)
    deploys.serve(lambda ctx: ctx.publish("stage", "wrong") or rest(ctx))
    deploys.wake()
    assert deploys.cause and handle.read("stage") == "checked"


@pytest.mark.parametrize(("is_optional", "seen"), [(False, "other"), (True, "checked")])
def test_a_new_step_among_saved_ones_catches_up_unless_it_is_optional(deploys, effects, is_optional, seen):
    def changed(ctx):
        ctx.publish("stage", "other")
        with ctx.optional_steps() if is_optional else nullcontext():
            ctx.step("look", lambda: ctx.publish("own", 1) or effects(handle.read("stage")))
        effects(handle.read("own"))

    deploys.options = {"replay": "lenient"}
    handle = deploys.start(two_stages)
    deploys.serve(changed)
    deploys.wake()
    assert effects == [seen, 1]
    assert handle.read("stage") == "other", "a run that returns stores its values"


def test_a_step_of_an_earlier_round_does_not_hide_an_added_publish(deploys):
    def code(ctx, is_first, added=None):
        if added:
            ctx.publish("stage", added)
        ctx.step("work", lambda: is_first and ctx.publish("stage", "first round"))
        if is_first:
            ctx.continue_as_new(False)
        ctx.wait_for_signal("go")

    handle = deploys.start(code, True)
    deploys.serve(lambda ctx, is_first: code(ctx, is_first, "added"))
    deploys.wake()
    assert handle.read("stage") == "added"


def test_a_publish_does_not_park_a_plain_task_and_only_a_restart_removes_it(tq_app, app, effects):
    @app.task(max_retries=0, on_exhausted="park")
    def plain():
        current().publish(f"run {len(effects)}", effects(1))
        raise ValueError

    handle = plain.send()
    assert (handle.read("run 0"), handle.status()) == (1, "dead_letter")
    handle.retry()
    assert handle.read("run 0") == handle.read("run 1") == 1
    handle.retry(restart=True)
    assert [each.name for each in app.client.published.read_all(handle.id).values] == ["run 2"]


def test_a_replay_keeps_what_a_pool_published_for_a_nested_step(tq_app, app):
    def upload(ctx):
        with ThreadPoolExecutor() as pool:
            pool.submit(ctx.publish, "sent", 5).result()

    @app.task
    def export():
        ctx = current()
        ctx.publish("sent", 0)
        ctx.step("export", lambda: ctx.step("upload", upload, ctx))
        ctx.sleep("pause", 1)

    handle = export.send()
    tq_app.finish(handle)
    assert handle.read("sent") == 5


def test_a_replay_keeps_what_a_pool_published_for_concurrent_steps(tq_app, app):
    @app.task
    async def export():
        ctx = current()
        both = asyncio.Barrier(2)

        async def upload(name):
            await both.wait()
            await asyncio.get_running_loop().run_in_executor(None, ctx.publish, name, 5)
            await both.wait()

        for name in "ab":
            ctx.publish(name, 0)
        await asyncio.gather(*(ctx.astep(name, upload, name) for name in "ab"))
        await ctx.asleep("pause", 1)

    handle = export.send()
    tq_app.finish(handle)
    assert (handle.read("a"), handle.read("b")) == (5, 5)


def test_a_step_that_is_saved_after_a_cancel_keeps_its_values(tq_app, app):
    def ship(ctx):
        handle.cancel(force=True)
        ctx.publish("parcel", f"stopped: {ctx.cancelled}")

    @app.task
    def order():
        ctx = current()
        ctx.step("ship", ship, ctx)
        ctx.publish("stage", "shipped")

    handle = order.send()
    assert handle.read("stage", default=None) is None
    handle.retry()
    tq_app.finish(handle)
    assert handle.read("parcel") == "stopped: True"


def test_a_stopped_step_that_is_not_saved_publishes_nothing_more(tq_app, app, writes):
    def ship(ctx):
        ctx._running.mark_stopped("timed out")  # unlike a cancel, this leaves the lease
        ctx.publish("parcel", 1)
        raise ConnectionError

    handle = app.task(name="order")(lambda: current().step("ship", ship, current())).send()
    assert handle.read("parcel", default=None) is None
    assert writes == []


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        *((name, 1, BadRequest) for name in ("", "n" * 201, 7, "a\nb", "\ud800")),
        ("n0", object(), BadRequest),
        pytest.param("n0", bytes(PUBLISHED_BYTES_MAX - 50), PayloadTooLarge, id="total size"),
        ("one too many", 1, PayloadTooLarge),
    ],
    ids=lambda each: ascii(each)[:14],
)
def test_bad_input_raises_and_loses_nothing(tq_app, app, name, value, error):
    @app.task
    def full():
        for number in range(100):
            current().publish(f"n{number}", number)
        with pytest.raises(error, match=r"ctx\.publish"):
            current().publish(name, value)

    handle = full.send()
    tq_app.finish(handle)
    assert handle.read("n0") == 0


def test_names_beyond_those_of_earlier_rounds_warn_once(tq_app, app, warnings):
    @app.task
    def grow(turn):
        current().publish("turn", turn)
        for number in range(60):
            current().publish(f"{turn}.{number}", 1)
        if turn < 3:
            current().continue_as_new(turn + 1)

    handle = grow.send(0)
    tq_app.finish(handle)
    assert handle.read("turn") == 3
    assert len(warnings("publish_refused")) == 1


def test_values_are_encrypted_and_not_offloaded_and_a_new_key_rewrites_them(tq_app, tmp_path, writes):
    def serve(**keys):
        encryption = Encryption(keys, hash_key=bytes(32))
        app = App("nowhere.invalid:1", encryption=encryption, offload=Offload(tmp_path.as_uri()))

        @app.task(name="secret")
        def secret():
            current().publish("card", "4242" * 250_000)
            while True:
                current().wait_for_signal("go")

        tq_app.serve(app)
        return secret.named(1)

    old = serve(k1=bytes(range(32))).send()
    tq_app.drain()
    old.signal("go")
    assert old.read("card") == "4242" * 250_000
    assert len(writes) == 1 and len(writes[0]["card"]) > 1_000_000 and b"42424242" not in writes[0]["card"]

    new = serve(k2=bytes(range(1, 33)), k1=bytes(range(32))).handle()
    new.signal("go")
    assert new.read("card") == "4242" * 250_000
    with pytest.raises(DecryptionFailed):
        old.read("card")


def test_a_direct_call_publishes_nothing_and_a_batch_cannot(tq_app, app):
    @app.batch(size=1, wait="1s")
    def many(items: list[int]):
        current().publish("size", len(items))

    assert app.task(name="direct")(lambda: current().publish("a", object()))() is None
    with pytest.raises(TaskFailed, match="batch handler"):
        tq_app.finish(many.send(1))


def test_a_search_finds_an_enum_member_and_a_uuid_as_they_are_shown(tq_app, app):
    customer = UUID(int=7)
    values = [Stage.PAID, customer, [1, "paid"], [customer, "paid"], ["x" * 2_000, "paid"], [{1: 2}, "paid"]]
    show = app.task(name="show")(lambda index: current().publish("value", values[index]))
    handles = [show.send(index) for index in range(len(values))]
    tq_app.drain(raise_on_failure=True)

    def found(text):
        page = tq_app.client.call(SearchTasks(published=f"value={text}"))
        return [str(UUID(bytes=task.task_id)) for task in page.tasks]

    assert found("paid") == [handles[0].id]
    assert found(customer) == [handles[1].id]
    assert found("unpaid") == []


def test_the_id_of_a_name_never_changes(app):
    order = app.task(name="order")(lambda: None)

    found = {order.named(key).handle().id for key in (7, "7", IntEnum("Number", {"SEVEN": 7}).SEVEN)}
    assert found == {"6cd7bd6a-2974-5dbe-b722-d99b1e251b22"}
    assert order.named(UUID(int=7)).handle() == order.named(str(UUID(int=7))).options(priority=1).handle()
    for key in ("", True, None, 7.0, b"7", (7,), "\ud800", 10**5000):
        with pytest.raises(BadRequest, match="non-empty string"):
            order.named(key)
    with pytest.raises(BadRequest, match="no task id"):
        order.handle()


@pytest.mark.parametrize("options", [{"unique": "all"}, {"unique_key": "k"}, {"debounce": "1s"}])
def test_a_name_excludes_unique_keys_and_debounce_but_a_plain_id_does_not(app, options):
    order = app.task(name="order")(lambda: None)

    with pytest.raises(BadRequest, match="named cannot be combined"):
        order.options(**options).named(7)
    with pytest.raises(BadRequest, match="named cannot be combined"):
        order.named(7).options(**options)
    handle = order.named(7).handle()
    assert order.options(task_id=handle.id, **options).handle() == handle
