"""Restores from a continuous backup: to each moment, and with each object missing or corrupt."""

import asyncio
import re
import shutil
from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest

from lab.ports import ReservedPort
from tests.integration.broker.api.rest.serving import get
from tests.integration.broker.backup.running import backing_up, generation, restored_tasks, tasks_in, uploaded
from tests.support.admin import Admin
from tests.support.faulty_store import FaultyStore
from tests.support.waiting import async_wait_until
from tq.broker.backup.archive import Archive, Generation, ObjectDamaged, open_for_restore
from tq.broker.backup.layout import Base
from tq.broker.offline.digests import digest_directory
from tq.broker.offline.leases import SKIPPED_INDEXES
from tq.broker.offline.rebuild import from_archive
from tq.broker.tables import Table
from tq.errors import BadRequest, BrokerUnavailable
from tq.object_stores.access import REQUEST_RETRIES_MAX
from tq.telemetry.logs import iso_time

S3_URL = "s3://bucket/tq"


def to_ms(text):
    return round(datetime.fromisoformat(text).timestamp() * 1000)


async def record(home, store):
    """Two base backups, with three segments after each. Returns each task's time."""
    created = {}

    async def submit_three(broker):
        for _ in range(3):
            task_id = await broker.submit()
            created[task_id] = to_ms((await get(broker, f"/tasks/{task_id}"))["created_at"])
            await uploaded(broker, store)

    async with backing_up(home, store) as broker:
        await uploaded(broker, store)
        await submit_three(broker)
    async with backing_up(home, store, interval_seconds=1):
        await async_wait_until(lambda: len(generation(store).listing().bases) > 1, every=0.02)
    async with backing_up(home, store) as broker:
        await submit_three(broker)
    return created


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    directory = tmp_path_factory.mktemp("history")
    home, store = directory / "broker", directory / "store"
    return SimpleNamespace(data=home / "data", store=store, created=asyncio.run(record(home, store)))


def sent_by(history, time_ms):
    return {task_id for task_id, created_ms in history.created.items() if created_ms <= time_ms}


def test_the_latest_state_is_that_of_the_stopped_broker(history, tmp_path):
    report = Admin().document("restore", history.store.as_uri(), "--data-dir", str(tmp_path))
    found, stopped = digest_directory(tmp_path), digest_directory(history.data)
    assert (report["index"], found.index) == (stopped.index, stopped.index + SKIPPED_INDEXES)
    assert {name for name in stopped.tables if found.tables[name] != stopped.tables[name]} == {
        Table.META.value
    }
    assert tasks_in(tmp_path) == set(history.created)


def test_a_restore_has_exactly_the_tasks_sent_until_its_time(history):
    for created_ms in history.created.values():
        for until_ms in (created_ms - 1, created_ms):
            assert restored_tasks(history.store, until_ms)[0] == sent_by(history, until_ms)


def test_a_time_before_the_first_base_backup_is_refused_with_the_earliest(history):
    first_ms = generation(history.store).listing().bases[0].time_ms
    with pytest.raises(BadRequest, match=f"the earliest time that can be restored is {iso_time(first_ms)}"):
        restored_tasks(history.store, first_ms - 1)


def test_the_listed_period_covers_every_task(history):
    (period,) = Admin().document("backups", history.store.as_uri())["periods"]
    assert to_ms(period["from"]) <= min(history.created.values())
    assert to_ms(period["until"]) >= max(history.created.values())
    assert (period["generation"], period["base_backups"]) == (1, 2)


def test_verify_gives_the_time_of_the_state_or_names_a_missing_directory(history, tmp_path):
    assert to_ms(Admin().document("verify", history.store.as_uri())["time"]) >= max(history.created.values())
    assert "does not exist" in Admin().run("verify", (tmp_path / "typo").as_uri()).errors


def flip_a_bit(path):
    content = bytearray(path.read_bytes() or b"\0")
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def truncate(path):
    path.write_bytes(path.read_bytes()[:-3] or b"\0")


def delete(path):
    path.unlink()


@pytest.mark.parametrize("harm", [flip_a_bit, truncate, delete])
def test_a_damaged_object_gives_the_whole_state_or_names_a_time_that_can_be_restored(harm, history, tmp_path):
    store = shutil.copytree(history.store, tmp_path / "store")
    outcomes = set()
    for path in sorted(each for each in store.rglob("*") if each.is_file()):
        content = path.read_bytes()
        harm(path)
        try:
            assert restored_tasks(store)[0] == set(history.created), path
            outcomes.add("whole")
        except ObjectDamaged as error:
            if named := re.search(r"can be restored is (\S+Z)", error.text):
                assert restored_tasks(store, to_ms(named[1]))[0] == sent_by(history, to_ms(named[1])), path
                outcomes.add("earlier")
            else:  # both base backups have this file
                assert path.parent.parent.name == "files"
                assert f"{path.name} is" in error.text
                assert "no time up to then can be restored" in error.text
        path.write_bytes(content)
    assert outcomes == {"whole", "earlier"}


def test_a_failed_restore_creates_nothing_and_verify_names_the_object(history, tmp_path):
    store = shutil.copytree(history.store, tmp_path / "store")
    newest = generation(store).listing().segments[-1].name
    flip_a_bit(store / "000001" / newest)
    data = tmp_path / "data"

    restored = Admin().run("restore", str(store), "--data-dir", str(data))
    verified = Admin().run("verify", str(store), COLUMNS="500")

    assert (restored.exit_code, verified.exit_code) == (1, 1)
    assert "nothing was restored" in restored.errors
    assert "with --until" in restored.errors
    assert newest in verified.out
    assert list(data.glob("*")) == []


def test_the_progress_reaches_the_total_that_was_announced(history, tmp_path):
    totals, sizes = [], []
    from_archive(history.store.as_uri(), tmp_path / "store", None, sizes.append, on_total=totals.append)
    assert totals == [sum(sizes)]


@pytest.fixture
def s3(history, monkeypatch):
    """The history, served as `S3_URL`."""
    with FaultyStore() as server:
        for name, value in server.client_env.items():
            monkeypatch.setenv(name, value)
        for path in (each for each in history.store.rglob("*") if each.is_file()):
            name = f"/bucket/tq/{path.relative_to(history.store)}"
            server.objects[name], server.written_at[name] = path.read_bytes(), 0
        yield server


def restore_from_s3(directory):
    from_archive(S3_URL, directory / "store", None, lambda size: None)
    return tasks_in(directory)


@pytest.mark.parametrize(("status", "first"), [(503, 1), (429, 4)])
def test_a_restore_outlasts_more_errors_than_an_upload_would(status, first, s3, history, tmp_path):
    failing = range(first, first + REQUEST_RETRIES_MAX + 2)
    s3.gate = lambda method: s3.refusals.update(GET=status if s3.requests["GET"] in failing else None)
    assert restore_from_s3(tmp_path) == set(history.created)


def test_a_wrong_key_and_a_missing_object_are_not_requested_again(s3, tmp_path):
    s3.refusals["GET"] = 403
    with pytest.raises(BrokerUnavailable, match="cannot list the backup store"):
        restore_from_s3(tmp_path)
    assert s3.requests["GET"] == 1

    s3.refusals.clear()
    with pytest.raises(ObjectDamaged, match="absent is missing"):
        Generation(Archive(S3_URL, is_patient=True), 1).read("absent")
    assert s3.requests["GET"] == 2


def test_a_wrong_endpoint_gets_only_the_usual_retries(s3, monkeypatch):
    with ReservedPort() as closed:
        for name in (name for name, value in s3.client_env.items() if value == s3.endpoint):
            monkeypatch.setenv(name, f"http://127.0.0.1:{closed.number}")
        with pytest.raises(BrokerUnavailable, match=f"after {REQUEST_RETRIES_MAX} retries"):
            open_for_restore(S3_URL)


def test_only_a_restore_waits_long_for_the_store(s3):
    patient, usual = open_for_restore(S3_URL).store, Archive(S3_URL).store
    assert patient.retry_config["retry_timeout"] > timedelta(minutes=1)
    assert patient.client_options["timeout"] == "1800s"
    assert (usual.retry_config["max_retries"], usual.client_options) == (REQUEST_RETRIES_MAX, None)


def test_a_store_without_bulk_deletes_is_told_the_variable(s3, monkeypatch):
    """The server answers 501 to any POST or DELETE."""
    generation = Generation(Archive(S3_URL), 1)
    for base in (Base(1, 1), Base(2, 2)):
        generation.write_manifest(base, {"files": []})

    with pytest.raises(BrokerUnavailable, match="set AWS_DISABLE_BULK_DELETE=true") as raised:
        generation.prune(1)
    assert "conditional writes" not in raised.value.text

    monkeypatch.setenv("AWS_DISABLE_BULK_DELETE", "true")
    with pytest.raises(BrokerUnavailable, match="Error performing DELETE"):
        Generation(Archive(S3_URL), 1).prune(1)


def test_a_store_without_conditional_writes_is_named_as_the_cause(s3):
    s3.refusals["PUT"] = 501
    with pytest.raises(BrokerUnavailable, match="supports conditional writes"):
        Archive(S3_URL).write("name", b"", may_replace=False)


def test_until_takes_a_duration_except_on_the_nodes_of_a_cluster(history, tmp_path):
    url = history.store.as_uri()
    assert "the earliest time that can be restored" in Admin().run("verify", url, "--until", "1d").errors
    refused = Admin().run("restore", url, f"--data-dir={tmp_path}", "--cluster", "--until=10m", COLUMNS="500")
    assert refused.exit_code == 2
    assert re.search(r"pass --until \S+Z on every node", refused.errors)


@pytest.mark.parametrize(
    ("text", "cause"), [("2030-01-31 09.30", "a fraction but no seconds"), ("0930", "not an ISO 8601 time")]
)
def test_until_refuses_a_time_that_it_would_misread(text, cause, history):
    refused = Admin().run("verify", history.store.as_uri(), "--until", text, COLUMNS="500")
    assert (refused.exit_code, cause in refused.errors) == (2, True)
