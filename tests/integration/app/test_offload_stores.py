"""Only an object that is missing from the right store fails a task. Transfers are few, and run at once."""

import logging
import os
import shutil
import threading
from glob import glob
from itertools import product

import pytest
from obstore.store import MemoryStore

import tq
from tests.support.faulty_store import FaultyStore
from tq import App, BadRequest, Offload, OffloadFailed, group
from tq.app.hints import warn_once
from tq.app.values import object_cache, store_registry, transfer_time
from tq.app.values.object_store import MARKER
from tq.model.limits import PAYLOAD_BYTES_MAX
from tq.model.payloads import OFFLOADED_PREFIX
from tq.object_stores.access import open_store

BIG = "large " * 400
PLACES = ("argument", "step", "signal", "child", "batch")


def deploy(store, **options):
    app = App(offload=Offload(store, above="1KiB", **options), on_exhausted="dead_letter")  # each is a deploy
    app.calls = []

    @app.task(name="make")
    def make(label=""):
        app.calls.append("make")
        return BIG + label

    @app.task(name="undo")
    def undo():
        app.calls.append("undo")

    @app.task(name="order", max_retries=0)
    def order(place, argument):
        ctx = tq.current()
        ctx.compensate("undo", undo.s())
        values = {
            "argument": argument,
            "step": ctx.step("draft", lambda: BIG * (place == "step")),
            "child": ctx.call("child", make.s()) if place == "child" else "",
            "signal": ctx.wait_for_signal("go"),
        }
        return len(values[place])

    app.make, app.order = make, order
    app.lengths = app.batch(name="lengths", max_retries=0)(lambda items: [len(each) for each in items])
    app.length = app.task(name="length")(lambda value: len(value))
    return app


def start(tq_app, app, place):
    """Return a due task whose next run reads a large value from this place."""
    if place == "batch":
        return app.lengths.send(BIG)
    handle = app.order.send(place, BIG * (place == "argument"))
    tq_app.drain()
    handle.signal("go", BIG * (place == "signal"))
    return handle


def work(tq_app, app):
    tq_app.serve(app)
    tq_app.advance("1h")
    tq_app.drain()


@pytest.fixture
def s3():
    with FaultyStore() as server:
        yield server


@pytest.fixture
def volume(tmp_path):
    return tmp_path / "volume"


def unmount(volume, *, leaves_directory):
    """Return the function that mounts it again."""
    aside = volume.rename(volume.with_name("aside"))
    if leaves_directory:
        volume.mkdir()
    return lambda: (shutil.rmtree(volume, ignore_errors=True), aside.rename(volume))


def break_store(fault, volume, s3):
    """Return the store of a worker that has this fault, words of the reason, and the repair."""
    if fault in ("no directory", "empty mount point"):
        repair = unmount(volume, leaves_directory=fault == "empty mount point")
        return volume.as_uri(), "mount its volume", repair
    if fault in ("other directory", "other empty directory"):
        if "empty" in fault:
            volume.with_name("typo").mkdir()
        return volume.with_name("typo").as_uri(), f"other processes use {volume.as_uri()}", lambda: None
    if fault == "other prefix":
        return s3.open("typo"), "may be the wrong one", lambda: None
    s3.refusals["GET"] = int(fault)
    return s3.open(), "s3:ListBucket" if fault != "500" else "is unavailable", s3.refusals.clear


FAULTS = (
    "no directory",
    "empty mount point",
    "other directory",
    "other empty directory",
    "other prefix",
    "401",
    "403",
    "500",
)


@pytest.mark.parametrize(("fault", "place"), list(product(FAULTS, PLACES)))
def test_a_faulty_store_parks_the_task_and_is_named(tq_app, volume, s3, fault, place):
    def right():
        return deploy(volume.as_uri() if fault in FAULTS[:4] else s3.open())

    handle = start(tq_app, right(), place)
    store, words, repair = break_store(fault, volume, s3)
    wrong = deploy(store)

    for _ in range(2):
        work(tq_app, wrong)
        reason = handle.info().state_reason
        assert reason.startswith(f"parked: the object store {wrong.offload._store.name}") and words in reason
    assert wrong.calls == []

    repair()
    work(tq_app, right())
    assert (handle.result(), len(handle.info().attempts)) == (len(BIG), 1)


@pytest.mark.parametrize("fault", FAULTS[:4])
def test_a_worker_without_the_volume_writes_nothing_and_calls_the_handler_once(tq_app, volume, s3, fault):
    right = deploy(volume.as_uri())
    right.length.send(BIG)
    tq_app.drain()
    handle = right.make.send()
    store, words, repair = break_store(fault, volume, s3)
    wrong = deploy(store)

    for _ in range(3):
        work(tq_app, wrong)
        assert words in handle.info().state_reason
    assert wrong.calls == ["make"]
    assert not glob(f"{wrong.offload._store.directory}/*", include_hidden=True)

    repair()
    work(tq_app, right if fault.startswith("other") else wrong)
    assert handle.result() == BIG


def test_a_sender_without_the_volume_is_refused_and_told_how_to_start_anew(tq_app, volume):
    app = deploy(volume.as_uri())
    app.length.send(BIG)
    unmount(volume, leaves_directory=True)

    with pytest.raises(OffloadFailed, match="mount its volume") as raised:
        app.length.send(BIG)
    os.makedirs(raised.value.text.rpartition(" ")[2])
    assert tq_app.finish(app.length.send(BIG)) == len(BIG)


@pytest.mark.parametrize("is_directory", [True, False])
def test_a_wrong_store_that_has_been_written_to_is_still_wrong(tq_app, tmp_path, s3, caplog, is_directory):
    warn_once.cache_clear()
    right, wrong = (deploy((tmp_path / name).as_uri() if is_directory else s3.open(name)) for name in "ab")
    handle = right.length.send(BIG)
    with caplog.at_level(logging.WARNING):
        wrong.length.send(BIG + "other")

    work(tq_app, wrong)
    assert "may be the wrong one" in handle.info().state_reason
    assert "has used another store" in caplog.text


@pytest.mark.parametrize(
    "place", PLACES[1:]
)  # a durable task that cannot read its arguments is always parked
@pytest.mark.parametrize("is_directory", [True, False])
def test_an_object_that_the_right_store_lacks_fails_the_task(tq_app, volume, s3, place, is_directory):
    store = volume.as_uri() if is_directory else s3.open()
    handle = start(tq_app, deploy(store), place)
    s3.objects.clear()
    for path in volume.glob("[!.]*"):
        path.unlink()

    work(tq_app, deploy(store))
    assert (handle.status(), "is missing from" in handle.info().error) == ("dead_letter", True)


def test_the_first_writer_may_be_a_worker_and_a_directory_of_0_4_0_is_adopted(tq_app, volume):
    assert tq_app.finish(deploy(volume.as_uri()).make.send()) == BIG
    shutil.rmtree(volume / MARKER)

    assert tq_app.finish(deploy(volume.as_uri()).make.send("again")) == BIG + "again"


def test_without_a_record_no_object_counts_as_lost(tq_app):
    handle = deploy(MemoryStore()).length.send(BIG)
    tq_app.client.kv.delete(store_registry.KEY)

    work(tq_app, deploy(MemoryStore()))
    assert "no record of a store" in handle.info().error
    assert handle.status() == "scheduled"


def test_a_missing_bucket_parks_the_task_and_an_expired_object_compensates_it(tq_app, s3):
    handle, app = start(tq_app, deploy(s3.open()), "signal"), deploy(s3.open())
    s3.has_bucket = False

    work(tq_app, app)
    assert handle.info().state_reason.startswith("parked: the bucket of the object store s3://bucket/tq")
    assert app.calls == []

    s3.has_bucket = True
    s3.objects.clear()
    work(tq_app, app)
    assert (handle.status(), app.calls) == ("dead_letter", ["undo"])


# Moving to another store


@pytest.mark.parametrize("place", PLACES)
def test_an_app_reads_from_its_old_store_and_writes_to_the_new_one(tq_app, s3, volume, place):
    handle = start(tq_app, deploy(s3.open()), place)
    before, moved = dict(s3.objects), deploy(volume.as_uri(), read_from=s3.open())

    work(tq_app, moved)
    assert handle.result() == len(BIG)
    assert tq_app.finish(moved.make.send("new")) == BIG + "new"
    assert (s3.objects, len(list(volume.glob("[!.]*")))) == (before, 1)


@pytest.mark.parametrize(("status", "expected"), [(None, "dead_letter"), (403, "scheduled")])
def test_an_object_is_lost_only_if_the_old_store_lacks_it_too(tq_app, s3, volume, status, expected):
    handle = deploy(s3.open()).length.send(BIG)
    s3.objects.clear()
    s3.refusals["GET"] = status

    work(tq_app, deploy(volume.as_uri(), read_from=[s3.open()]))
    assert handle.status() == expected


@pytest.mark.parametrize("read_from", ["/tmp/x", [None], [MemoryStore()] * 5])
def test_another_old_store_is_refused(read_from):
    with pytest.raises(BadRequest, match=r"needs an obstore store|the limit is 4"):
        Offload(MemoryStore(), read_from=read_from)


# Slow stores


def test_after_a_read_has_stalled_the_next_one_frees_its_slot_at_once(tq_app, s3, monkeypatch):
    monkeypatch.setattr(transfer_time, "STALL_SECONDS", 1.0)
    app, resumed = deploy(s3.open()), threading.Event()
    s3.gate = lambda _: resumed.wait()

    @app.task
    def reads():
        for details in ("forked", "another read has just failed"):
            with pytest.raises(OffloadFailed, match=f"does not answer: .*{details}"):
                app._connection._offloader.read({bytes(32): 1}, tq.current())
        resumed.set()

    tq_app.finish(reads.send())
    assert s3.requests["GET"] == 1


def test_a_read_that_breaks_off_goes_on_from_there(tq_app, s3):
    handle = deploy(s3.open()).length.send(os.urandom(3_000_000))
    s3.bytes_per_reply = 1_000_000

    assert tq_app.finish(handle) == 3_000_000
    assert s3.requests["GET"] > 2


def test_a_urls_store_gets_a_longer_timeout_and_keeps_the_environments_options(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in {
        "AWS_ALLOW_HTTP": "true",
        "AWS_SECRET_ACCESS_KEY": "x",
        "AWS_ACCESS_KEY_ID": "x",
    }.items():
        monkeypatch.setenv(name, value)
    assert open_store("s3://b", timeout_s=286).client_options == {"timeout": "286s", "allow_http": "true"}

    monkeypatch.setenv("AWS_TIMEOUT", "600s")
    assert open_store("s3://b", timeout_s=286).client_options["timeout"] == "600s"


# How many transfers

SENDS = {
    "send_many": lambda app, values: app.length.send_many([(each,) for each in values]),
    "submit_many": lambda app, values: app.submit_many([app.length.prepare(each) for each in values]),
    "group": lambda app, values: group(app.length.s(each) for each in values).send(),
}


def needs_company(count):
    """Return a gate that lets requests through only in groups of this size."""
    barrier = threading.Barrier(count, timeout=20)
    return lambda _: barrier.wait()


@pytest.mark.parametrize("send", SENDS.values(), ids=SENDS)
def test_the_values_of_one_send_are_written_at_once_and_each_only_once(tq_app, s3, send):
    s3.gate = needs_company(8)
    send(deploy(s3.open()), [BIG + str(each % 8) for each in range(24)])
    assert s3.requests == {"PUT": 8}


def test_the_results_of_a_group_are_read_at_once(tq_app, s3):
    app = deploy(s3.open())
    handle = group(app.make.s(str(each)) for each in range(8)).send()
    tq_app.drain()
    s3.gate = needs_company(8)
    assert handle.result() == [BIG + str(each) for each in range(8)]


def test_a_batch_reads_and_writes_its_values_at_once(tq_app, s3):
    upper = deploy(s3.open()).batch(name="upper")(lambda items: [each.upper() for each in items])
    handles = upper.send_many([(BIG + str(each),) for each in range(8)])
    s3.gate = needs_company(8)
    tq_app.drain()
    s3.gate = needs_company(1)
    assert [each.result() for each in handles] == [BIG.upper() + str(each) for each in range(8)]


def test_a_refused_write_is_not_needed_if_an_equal_object_is_recent(tq_app, s3):
    app, s3.has_write_limit = deploy(s3.open()), True
    assert [tq_app.finish(app.length.send(BIG)) for _ in range(3)] == [len(BIG)] * 3

    s3.written_at = dict.fromkeys(s3.written_at, 0)
    with pytest.raises(OffloadFailed, match="429"):
        app.length.send(BIG)


@pytest.mark.parametrize(("cache_bytes", "downloads"), [(object_cache.CACHE_BYTES_MAX, 20), (1, 210)])
def test_a_worker_downloads_each_saved_step_once(tq_app, s3, monkeypatch, cache_bytes, downloads):
    monkeypatch.setattr(object_cache, "CACHE_BYTES_MAX", cache_bytes)

    @deploy(s3.open()).task(keep_warm=0)
    def chapters():
        for number in range(20):
            assert tq.current().step("write", str.__add__, BIG, str(number)) == BIG + str(number)
            tq.current().sleep("rest", "1m")

    tq_app.finish(chapters.send())
    assert s3.requests == {"PUT": 20, "GET": downloads}


@pytest.mark.parametrize("size", [600_000, PAYLOAD_BYTES_MAX])
def test_an_external_tasks_arguments_are_offloaded_only_above_the_brokers_limit(tq_app, size):
    @App(offload=Offload(MemoryStore())).external
    def resize(image: bytes) -> bytes: ...

    for handle in (resize.send(bytes(size)), resize.s(bytes(size)).send()):
        payload = tq_app.client.get_task(handle.id, with_payload=True).payload
        assert (OFFLOADED_PREFIX in payload) == (size == PAYLOAD_BYTES_MAX)
