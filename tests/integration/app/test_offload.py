"""Apps that offload, against the in-memory broker and a directory."""

import asyncio
import json
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from threading import Event

import msgpack
import pytest
from obstore.store import LocalStore, MemoryStore, S3Store

import tq
from tests.support.logged import logged
from tests.support.waiting import async_wait_until, wait_until
from tq import App, BadRequest, Encryption, Offload, OffloadFailed, PayloadTooLarge, TaskFailed, group
from tq.app.hints import warn_once
from tq.app.values.object_store import ObjectStore
from tq.app.values.serialization import is_unknown_class, unpack_arguments
from tq.model.limits import BATCH_PAYLOAD_BYTES_MAX, OFFLOADED_BYTES_MAX, PAYLOAD_BYTES_MAX
from tq.model.payloads import OFFLOADED_PREFIX

BIG = "large " * 400
KEYS = Encryption({"k1": bytes(32)})


class Directory:
    """A `file://` store that can be taken away."""

    def __init__(self, path):
        self.path, self._link = path / "aside", path / "objects"
        self.offload = Offload(self._link.as_uri(), above="1KiB")
        self._link.mkdir()
        self.offload._store._opened()  # which resolves links
        self._link.rename(self.path)
        (path / "file").touch()
        self.start()

    def objects(self):
        return sorted(self.path.glob("[!.]*"))

    def stop(self):
        self._point_to(self.path.with_name("file"))

    def start(self):
        self._point_to(self.path)

    def _point_to(self, target):
        """In one step: a reader that found no directory would take its object for missing."""
        (new := self._link.with_name("new")).symlink_to(target)
        new.replace(self._link)

    def damage(self, how):
        (path,) = self.objects()
        data = path.read_bytes()
        if how == "missing":
            path.unlink()
        else:
            path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]) * (how == "changed"))
        return path.name


@pytest.fixture
def store(tmp_path):
    return Directory(tmp_path)


@pytest.fixture(autouse=True)
def transfers(monkeypatch):
    """Record each transfer, and check that none runs on an event loop."""
    seen = []

    def watch(name):
        real = getattr(ObjectStore, name)

        def watched(*args):
            seen.append((name, asyncio._get_running_loop() is not None and not is_listing()))
            return real(*args)

        monkeypatch.setattr(ObjectStore, name, watched)

    def is_listing():
        """`tq_app` itself reads the values of the tasks that it has run, with blocking calls."""
        frame = sys._getframe()
        while frame and frame.f_globals["__name__"] != "tq.testing.finished_tasks":
            frame = frame.f_back
        return frame is not None

    watch("read")
    watch("write")
    yield seen
    assert not [name for name, is_on_loop in seen if is_on_loop]


def deploy(offload, encryption=None):
    app = App(offload=offload, encryption=encryption)
    app.calls = []

    @app.task(name="echo", retry_on=KeyError)
    def echo(value, *more):
        app.calls.append("echo")
        return [value, *more] if more else value

    @app.task(name="aecho")
    async def aecho(value, *more):
        return [value, *more] if more else value

    @app.handler("upper")
    def upper(payload):
        return payload.upper()

    @app.task(name="durable", retry_on=KeyError)
    def durable():
        ctx = tq.current()
        try:
            draft = ctx.step("draft", lambda: app.calls.append("draft") or (BIG, 1))
            ctx.emit(BIG + "emitted")
            return [draft == (BIG, 1), ctx.wait_for_signal("go"), ctx.call("child", echo.s(BIG + "child"))]
        except Exception as error:  # noqa: BLE001  it must see nothing
            return f"the handler saw {error!r}"

    @app.task(name="adurable")
    async def adurable():
        ctx = tq.current()
        draft = await ctx.astep("draft", lambda: app.calls.append("draft") or (BIG, 1))
        await ctx.aemit(BIG + "emitted")
        signal = await ctx.await_signal("go")
        return [draft == (BIG, 1), signal, await ctx.acall("child", echo.s(BIG + "child"))]

    app.echo, app.aecho, app.upper, app.durable, app.adurable = echo, aecho, upper, durable, adurable
    return app


@pytest.fixture(params=[None, KEYS], ids=["plain", "encrypted"])
def app(request, store):
    return deploy(store.offload, request.param)


@pytest.fixture
def work(tq_app, monkeypatch):
    """Run the due tasks on a worker of this App alone, after any retry delay."""

    def drain(app):
        tq_app.advance("1m")
        monkeypatch.setattr(tq_app, "_apps", {id(app): app})
        tq_app.drain()

    return drain


def stored(tq_app, handle):
    return tq_app.client.get_task(handle.id, with_payload=True)


# What moves


@pytest.mark.parametrize("name", ["echo", "aecho"])
def test_the_broker_gets_references_to_objects_that_are_named_by_their_hash(tq_app, app, store, name):
    handle = getattr(app, name).send(BIG)

    assert tq_app.finish(handle) == BIG

    info, objects = stored(tq_app, handle), {each.name: each.read_bytes() for each in store.objects()}
    ([], (tag, call)), (_, result) = msgpack.unpackb(info.payload), msgpack.unpackb(info.result)
    assert (tag.data, call[2], result[2]) == (b"tq:Offloaded", True, False)
    assert {digest.hex(): size for digest, size, _ in (call, result)} == {
        sha256(data).hexdigest(): len(data) for data in objects.values()
    }
    assert all(sha256(data).hexdigest() == name for name, data in objects.items())
    assert {BIG.encode() in data for data in objects.values()} == {app.encryption is None}
    assert tq_app.assert_done(getattr(app, name), BIG).result == BIG


@pytest.mark.parametrize(("size", "count"), [(1024, 0), (1025, 2)])
def test_only_a_value_above_the_threshold_moves(tq_app, app, store, size, count):
    assert tq_app.finish(app.upper.send(b"x" * size)) == b"X" * size
    assert len(store.objects()) == count


def test_a_value_at_the_highest_threshold_fits_a_step_when_encrypted(tq_app):
    app = App(offload=Offload(objects := MemoryStore(), above="1000KiB"), encryption=KEYS)
    task = app.task(name="f")(lambda: len(tq.current().step("s", bytes, 1000 * 1024 - 5)))

    assert tq_app.finish(task.send()) == 1000 * 1024 - 5
    assert objects.list().collect() == []


def test_values_above_the_brokers_limits_pass(tq_app):
    app, value = deploy(Offload(MemoryStore())), b"x" * (PAYLOAD_BYTES_MAX + 1)
    step = app.task(name="step")(lambda: len(tq.current().step("s", lambda: value)))

    assert tq_app.finish((app.upper.s(value) | app.echo.s(value)).send()) == [value.upper(), value]
    assert tq_app.finish(app.submit_many([app.upper.prepare(value)])[0]) == value.upper()
    assert tq_app.finish(step.send()) == len(value)


def test_a_value_above_256_mib_is_refused_and_nothing_is_written(tq_app, store):
    app, value = deploy(store.offload), bytes(OFFLOADED_BYTES_MAX + 1)
    returns = app.handler("returns")(lambda _: value).send(b"")

    for send in (app.echo.send, app.upper.send):
        with pytest.raises(PayloadTooLarge, match="268,?435,?456"):
            send(value)
    with pytest.raises(TaskFailed, match=r"PayloadTooLarge.*268,435,456"):
        tq_app.finish(returns)
    assert (len(tq_app.tasks()), store.objects()) == (1, [])


def test_the_broker_splices_references_into_calls_and_groups(tq_app, app):
    echo, raw = app.echo, BIG.encode()
    members = group(echo.s(BIG), echo.s("small"), app.upper.s(raw), group(), group(group(), echo.s(BIG)))
    results = [BIG, "small", raw.upper(), [], [[], BIG]]

    assert tq_app.finish(members.send()) == results
    assert tq_app.finish((members | echo.s(BIG) | app.aecho.s(1)).send()) == [[results, BIG], 1]
    assert tq_app.finish((app.upper.s(raw) | app.upper.s()).send()) == raw.upper()
    assert tq_app.finish(group(group(), echo.s(BIG)).send()) == [[], BIG]


@pytest.mark.parametrize("name", ["durable", "adurable"])
def test_steps_signals_children_and_streams_replay(tq_app, app, name):
    handle = getattr(app, name).send()
    tq_app.drain()
    handle.signal("go", BIG + "signal")

    assert tq_app.finish(handle) == [True, BIG + "signal", BIG + "child"]
    assert list(handle.stream()) == [BIG + "emitted"]
    assert app.calls == ["draft", "echo"]
    steps = tq_app.client.call(tq.messages.ListSteps(tq.model.ids.from_text(handle.id))).steps
    values = [*(step.value for step in steps), *tq_app.client.streams.read(handle.id)]
    assert [value.startswith(OFFLOADED_PREFIX) for value in values] == [True] * 4


def test_concurrent_steps_replay_in_the_order_in_which_they_finished(tq_app, app):
    orders = []

    @app.task
    async def race():
        ctx, order = tq.current(), []

        async def branch(name, size):
            order.append(len(await ctx.astep(name, bytes, size)))

        await asyncio.gather(branch("a", 3_000_000), branch("b", 1), branch("c", 2_000))
        orders.append(order)
        await ctx.asleep("pause", "1s")

    tq_app.finish(race.send())
    assert orders == [[3_000_000, 1, 2_000]] * 2


def test_a_compensation_has_its_large_argument(tq_app, app):
    @app.task
    async def saga():
        await tq.current().acompensate("undo", app.echo.s(BIG))
        raise tq.Fatal("no")

    with pytest.raises(TaskFailed):
        tq_app.finish(saga.send())
    tq_app.assert_done(app.echo, BIG)


async def test_async_callers_transfer_off_the_loop(tq_app, app, transfers):
    echo, prepared = app.echo, app.echo.prepare(BIG)
    assert transfers == []
    handles = [
        await echo.asend(BIG),
        *await echo.asend_many([(BIG,)]),
        *await app.asubmit_many([prepared]),
        await echo.s(BIG).asend(),
        await (echo.s(BIG) | echo.s()).asend(),
    ]
    durable = await app.adurable.asend()
    await durable.asignal("go", BIG)
    await tq_app.adrain()

    assert [await each.aresult() for each in handles] == [BIG] * 5
    assert (await durable.aresult())[1] == BIG
    assert [each async for each in durable.astream()] == [BIG + "emitted"]
    await tq_app.aclose()


def test_a_json_caller_gets_an_offloaded_result_and_may_copy_a_reference(tq_app, app):
    tq_app.serve(app)
    from_json = app.handle(tq_app.client.submit_task("echo", json.dumps({"value": BIG}).encode()))
    copy = app.handle(tq_app.client.submit_task("echo", stored(tq_app, app.echo.send(BIG)).payload))

    assert [tq_app.finish(from_json), tq_app.finish(copy)] == [BIG, BIG]
    assert stored(tq_app, from_json).result.startswith(OFFLOADED_PREFIX)


def test_a_raw_payload_that_only_contains_a_reference_is_left_alone(tq_app, store):
    app = deploy(store.offload)
    archive = b"archive " + app.echo.prepare(BIG).task.payload
    assert tq_app.finish(app.upper.send(archive)) == archive.upper()


def test_an_existing_object_is_written_again(tq_app, store):
    app = deploy(store.offload)
    handle = app.echo.send(BIG)
    store.damage("changed")
    app.echo.send(BIG)
    assert tq_app.finish(handle) == BIG


def test_a_schedules_arguments_are_not_offloaded(tq_app, app, store):
    app.schedules.set("nightly", app.echo.s(BIG), every="1h")
    with pytest.raises((BadRequest, PayloadTooLarge), match="8,?192"):
        app.schedules.set("larger", app.echo.s(BIG * 4), every="1h")

    assert store.objects() == []
    assert tq_app.finish(app.schedules.trigger("nightly")) == BIG


@pytest.mark.parametrize("is_async", [False, True])
def test_a_batch_item_whose_object_is_missing_fails_alone(tq_app, app, store, is_async):
    async def adouble(items):
        return [item * 2 for item in items]

    double = app.batch(name="double")(adouble if is_async else lambda items: [item * 2 for item in items])
    lost = double.send(BIG + "lost")
    name = store.damage("missing")
    handles = double.send_many([(BIG,), ("small",)])

    assert [tq_app.finish(each) for each in handles] == [BIG * 2, "smallsmall"]
    assert stored(tq_app, handles[0]).result.startswith(OFFLOADED_PREFIX)
    assert (lost.status(), name in lost.info().error) == ("dead_letter", True)


def test_a_batch_counts_the_size_of_the_values_and_not_of_their_references(tq_app):
    sizes = []
    count = App(offload=Offload(MemoryStore())).batch(name="count")(lambda items: sizes.append(len(items)))
    count.send_many([(bytes(BATCH_PAYLOAD_BYTES_MAX // 3 + 1),)] * 3)
    tq_app.drain()
    assert sizes == [2, 1]


async def test_the_loop_runs_during_a_transfer_and_a_cancelled_step_is_still_saved(
    tq_app, store, monkeypatch
):
    app, put, has_begun, may_end = deploy(store.offload), ObjectStore._put, Event(), Event()
    monkeypatch.setattr(ObjectStore, "_put", lambda *args: (has_begun.set(), may_end.wait(), put(*args)))

    @app.task
    async def cancels():
        ctx = tq.current()
        branch = asyncio.create_task(ctx.astep("s", lambda: app.calls.append("s") or BIG))
        await async_wait_until(has_begun.is_set)
        branch.cancel()
        await asyncio.sleep(0)
        may_end.set()
        await asyncio.wait([branch])
        return len(store.objects())

    handle = await cancels.asend()
    assert await tq_app.afinish(handle) == 1
    (step,) = tq_app.client.call(tq.messages.ListSteps(tq.model.ids.from_text(handle.id))).steps
    assert step.value.startswith(OFFLOADED_PREFIX)
    await tq_app.aclose()


# Missing and changed objects


@pytest.mark.parametrize("how", ["missing", "changed", "truncated"])
@pytest.mark.parametrize("task", ["echo", "aecho"])
def test_a_lost_argument_dead_letters_the_task_with_the_objects_name(tq_app, app, store, how, task):
    handle = getattr(app, task).send(BIG)
    name = store.damage(how)
    tq_app.drain()

    assert (handle.status(), len(handle.info().attempts), app.calls) == ("dead_letter", 1, [])
    with pytest.raises(OffloadFailed, match=name) as raised:
        handle.result()
    assert isinstance(raised.value, TaskFailed)


@pytest.mark.parametrize("how", ["missing", "changed"])
def test_a_lost_result_raises(tq_app, app, store, how):
    handle = app.task(name="make")(lambda: BIG).send()
    tq_app.drain()
    with pytest.raises(OffloadFailed, match=f"{store.damage(how)} (is missing|has been changed)"):
        handle.result()


@pytest.mark.parametrize("what", ["step", "signal"])
def test_a_lost_step_or_signal_dead_letters_the_task_unseen_by_the_handler(tq_app, app, store, what):
    @app.task
    def waits():
        try:
            tq.current().step("draft", lambda: BIG * (what == "step"))
            return tq.current().wait_for_signal("go")
        except Exception:  # noqa: BLE001  it must see nothing
            return "a fallback"

    handle = waits.send()
    tq_app.drain()
    handle.signal("go", BIG * (what == "signal"))
    name = store.damage("missing")
    tq_app.drain()

    assert (handle.status(), name in handle.info().error) == ("dead_letter", True)


@pytest.mark.parametrize("contents", [[], [b"short", 1, False], [bytes(32), -1, False], "abc", 7])
def test_a_malformed_reference_is_dead_lettered(tq_app, app, contents):
    tq_app.serve(app)
    handle = app.handle(tq_app.client.submit_task("upper", OFFLOADED_PREFIX + msgpack.packb(contents)))
    with pytest.raises(TaskFailed, match="malformed"):
        tq_app.finish(handle)


def test_values_that_together_exceed_the_limit_are_not_read(tq_app, app):
    tq_app.serve(app)
    reference = OFFLOADED_PREFIX + msgpack.packb([bytes(32), OFFLOADED_BYTES_MAX, False])
    with pytest.raises(TaskFailed, match="limit is 2,147,483,648"):
        tq_app.finish(app.handle(tq_app.client.submit_task("upper", b"\x99" + reference * 9)))


# Workers without the store


@pytest.mark.parametrize("name", ["echo", "aecho", "upper"])
def test_a_worker_without_offload_parks_the_task(work, store, name):
    sender, value = deploy(store.offload), BIG.upper().encode()
    handle = getattr(sender, name).send(value)

    work(plain := deploy(None))
    assert (handle.status(), "this App has none" in handle.info().state_reason) == ("scheduled", True)

    work(sender)
    assert handle.result() == value
    with pytest.raises(OffloadFailed, match="this App has none"):
        plain.handle(handle.id).result()


def test_a_step_waits_for_a_worker_with_offload(work, store):
    app = deploy(store.offload)
    handle = app.durable.send()
    work(app)
    handle.signal("go", 1)

    work(deploy(None))
    assert handle.info().state_reason.startswith("parked:")

    work(app)
    assert handle.result() == [True, 1, BIG + "child"]


def test_an_older_worker_sees_an_unknown_class(store):
    with pytest.raises(BadRequest) as raised:
        unpack_arguments(deploy(store.offload).echo.prepare(BIG).task.payload)
    assert is_unknown_class(raised.value)


# The store is down


def test_a_send_raises_and_submits_nothing(tq_app, app, store):
    echo, waiting = app.echo, app.durable.send()
    store.stop()

    for send in (
        lambda: echo.send(BIG),
        lambda: echo.send_many([("small",), (BIG,)]),
        lambda: app.submit_many([echo.prepare("small"), echo.prepare(BIG)]),
        lambda: (echo.s("small") | echo.s(BIG)).send(),
        lambda: waiting.signal("go", BIG),
    ):
        with pytest.raises(OffloadFailed, match="cannot write the object"):
            send()
    assert [each.task_id for each in tq_app.tasks()] == [waiting.id]


def test_a_send_to_a_store_that_does_not_answer_ends_at_the_send_timeout(tq_app):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        keys = {"access_key_id": "id", "secret_access_key": "secret"}
        options = {"client_options": {"allow_http": True}, "retry_config": {"max_retries": 0}}
        offload = Offload(S3Store("bucket", endpoint=endpoint, **keys, **options), above="1KiB")
        task = App(offload=offload, send_timeout="50ms").task(name="f")(lambda value: value)
        with pytest.raises(OffloadFailed, match="has not answered"):
            task.send(BIG)


def outage_task(app, store, where, is_async, **options):
    """Return a task that stops the store just before tq needs it."""

    def produce():
        app.calls.append("produce")
        store.stop()
        return BIG

    def in_thread():
        ctx = tq.current()
        try:
            return {
                "result": produce,
                "step": lambda: ctx.step("s", produce),
                "emit": lambda: ctx.emit(produce()) or BIG,
                "call": lambda: ctx.call("c", app.echo.s(BIG if app.calls else produce())),
            }[where]()
        except Exception as error:  # noqa: BLE001  it must see nothing
            return f"the handler saw {error!r}"

    async def on_loop():
        return await tq.current().astep("s", produce) if where == "step" else produce()

    return app.task(name="outage", retry_on=KeyError, **options)(on_loop if is_async else in_thread)


PLACES = [*((where, False) for where in ("result", "step", "emit", "call")), ("result", True), ("step", True)]


@pytest.fixture
def restart_after_a_failure(store):
    with logged("warning") as log, ThreadPoolExecutor(1) as pool:
        restarting = pool.submit(lambda: (wait_until(lambda: "offload_retried" in log.text), store.start()))
        yield
        restarting.result()


@pytest.mark.parametrize(("where", "is_async"), PLACES)
def test_a_worker_outlasts_an_outage_without_repeating_work(
    tq_app, store, restart_after_a_failure, where, is_async
):
    app = deploy(store.offload)
    handle = outage_task(app, store, where, is_async).send()

    assert tq_app.finish(handle) == BIG
    assert app.calls.count("produce") == 1


def test_a_task_is_parked_until_its_argument_can_be_read(tq_app, store):
    handle = deploy(store.offload).aecho.options(max_retries=0).send(BIG)
    store.stop()
    tq_app.drain()
    assert "is unavailable" in handle.info().state_reason

    store.start()
    tq_app.advance("1s")
    assert tq_app.finish(handle) == BIG
    assert len(handle.info().attempts) == 1


@pytest.mark.parametrize(("where", "is_async"), PLACES)
def test_a_long_outage_parks_the_task_and_its_work_is_not_lost_twice(tq_app, store, where, is_async):
    handle = outage_task(app := deploy(store.offload), store, where, is_async, timeout="150ms").send()
    for _ in range(5):
        tq_app.drain()
        assert handle.info().state_reason.startswith(f"parked: the object store {store.offload._store.name}")
        tq_app.advance("1m")

    assert app.calls == ["produce"]


def test_a_task_without_retries_keeps_its_result_past_its_timeout(tq_app, store, restart_after_a_failure):
    handle = outage_task(
        app := deploy(store.offload), store, "result", False, timeout="1ms", max_retries=0
    ).send()

    assert (tq_app.finish(handle), app.calls) == (BIG, ["produce"])


# Configuration


@pytest.mark.parametrize(("above", "size"), [("1KiB", 1024), ("0.5 MiB", 2**19), ("2kB", 2000), (4096, 4096)])
def test_the_threshold_is_a_size(above, size):
    assert Offload(MemoryStore(), above=above).above == size


@pytest.mark.parametrize("above", [1023, "1001KiB", "1MiB", "big", "512", None, True, 2048.0])
def test_another_threshold_is_refused(above):
    with pytest.raises(BadRequest, match='from "1KiB" to "1000KiB"'):
        Offload(MemoryStore(), above=above)


@pytest.mark.parametrize("given", ["", "/tmp/x", "file://relative", "s3://", "memory:///", "ftp://x", None])
def test_another_store_is_refused(given):
    with pytest.raises(BadRequest, match="needs an obstore store, or a URL"):
        Offload(given)


def test_an_app_needs_an_offload_and_not_a_url():
    with pytest.raises(BadRequest, match="offload is a str"):
        App(offload="file:///objects")


def test_a_missing_extra_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore", None)
    with pytest.raises(ImportError, match="`offload` extra"):
        Offload("file:///objects")


@pytest.mark.parametrize(("other", "is_warned"), [("none", True), ("memory", True), ("same", False)])
def test_apps_with_different_stores_are_warned_about(tq_app, tmp_path, caplog, other, is_warned):
    warn_once.cache_clear()
    offload = {"none": None, "memory": Offload(MemoryStore()), "same": Offload(LocalStore(tmp_path))}[other]
    (deploy(Offload(tmp_path.as_uri())).echo.s(1) | deploy(offload).aecho.s()).send()
    assert ("do not offload to the same store" in caplog.text) == is_warned
