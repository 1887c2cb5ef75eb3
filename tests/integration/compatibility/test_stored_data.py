"""Data written by each release opens with nothing lost. `stored_state` describes the directories."""

import asyncio
import re
from collections.abc import Callable
from pathlib import Path

import msgpack
import pytest

from tests.integration.broker.backup.running import restored
from tests.integration.compatibility import frameworks, recordings, rows
from tests.integration.compatibility.application import ORDER, Shop, task_id
from tests.integration.compatibility.auction import PHOTO, REFUSAL, Auction
from tests.integration.compatibility.broker import (
    NAMESPACE,
    RECORDED_AT_MS,
    address_of,
    named_id,
    read_contents,
    serving,
)
from tests.integration.compatibility.cafe import IDLE_S, Cafe
from tests.integration.compatibility.courier import IN_TRANSIT, LOST, Courier
from tests.integration.compatibility.generations import GENERATIONS, SharedBackup, ids_of
from tests.integration.compatibility.holds import ERASED
from tests.integration.compatibility.hotel import NIGHTS, CardDeclined, Hotel
from tests.integration.compatibility.ledger import ENDED, FAILED, WAITING, Ledger
from tests.integration.compatibility.pharmacy import DISPENSED, Pharmacy
from tests.integration.compatibility.recordings import recorded_since
from tests.integration.compatibility.rental import HISTORIES, Rental
from tests.integration.compatibility.stopped_calls import CALLS, INTERRUPTED, PAGE, PAGES, UNREADABLE, Worker
from tests.integration.compatibility.travel import GUEST, Travel
from tests.integration.compatibility.workshop import ASSEMBLED, CATALOGUE, Workshop
from tests.support.waiting import DEADLINE_S, async_wait_until, wait_until
from tq import AsyncClient, Cause, Client, Restarted, State, TaskFailed, messages
from tq.admin.main import main as admin
from tq.app.steps.saved.fingerprints import HAS_CHANGES, StepFingerprint
from tq.broker.machine.workflows.finishing import FINISH_MS
from tq.broker.storage.rocks import RocksStore
from tq.broker.tables import Table
from tq.client.aio.results import result_pages
from tq.clock import ManualClock
from tq.errors import InvalidStatus, NoReply, Rejected
from tq.messages.declared import DeclaredOptions
from tq.model import ids
from tq.model.task import OMITS_ALL, FlowSpec, TaskSpec
from tq.workflows.results import find_reference

pytestmark = pytest.mark.anyio
since_0_2_0 = pytest.mark.parametrize("release", recorded_since("0.2.0"))
since_0_3_0 = pytest.mark.parametrize("release", recorded_since("0.3.0"))
since_0_4_0 = pytest.mark.parametrize("release", recorded_since("0.4.0"))
since_0_5_0 = pytest.mark.parametrize("release", recorded_since("0.5.0"))
since_0_6_0 = pytest.mark.parametrize("release", recorded_since("0.6.0"))
since_0_7_0 = pytest.mark.parametrize("release", recorded_since("0.7.0"))
since_0_8_0 = pytest.mark.parametrize("release", recorded_since("0.8.0"))
since_0_10_0 = pytest.mark.parametrize("release", recorded_since("0.10.0"))
since_0_11_0 = pytest.mark.parametrize("release", recorded_since("0.11.0"))
since_0_12_0 = pytest.mark.parametrize("release", recorded_since("0.12.0"))
COUNT_OF_RUNNING = re.compile(
    r"(running|waiting|is_holding|workers|in_progress|pending|oldest_pending_age_ms|depth_\w+)(_count)?="
    r"|demand=|longest_running\."
)
FACT_OF_LEASE = re.compile(
    r"(state|error|started_ms|updated_ms|token|worker_id|counters\.releases)=|attempts\."
)


def with_leases_ended(contents: dict[str, set[str]]) -> dict[str, set[str]]:
    """Return what a restore must keep: everything, except that the running tasks are pending."""
    kept = {}
    for name, facts in contents.items():
        if not name.startswith("task/"):
            is_count = name.startswith(("limit/", "namespace/", "queue/", "release/", "totals"))
            kept[name] = {fact for fact in facts if not (is_count and COUNT_OF_RUNNING.match(fact))}
        elif f"state={State.IN_PROGRESS.value}" in facts:
            kept[name] = {fact for fact in facts if not FACT_OF_LEASE.match(fact)}
            kept[name].add(f"state={State.PENDING.value}")
        else:
            kept[name] = facts
    return kept


async def assert_intact(addresses: dict[str, str], release: str, *, is_restored: bool) -> None:
    expected, found = recordings.load(release, "contents"), await read_contents(addresses)
    if is_restored:
        expected = with_leases_ended(expected)
    for name, facts in expected.items():
        if name.startswith("override/") and "rate_count=0" in facts:
            facts.discard("rate_burst=1")  # without a rate, earlier releases reported this placeholder
        if "demand=0" in found.get(name, ()):
            facts.discard("demand=1")  # it stays for a minute after work, but only in memory
        for field, _, value in (fact.partition("=") for fact in found.get(name, ())):
            if field.endswith("activity") and value in ('"compensating"', '"handled"'):
                facts.discard(f'{field}=""')  # earlier releases could not report these
    assert recordings.losses(expected, found) == []
    kinds = {name.partition("/")[0] for name in expected}  # an earlier release could not report the others
    assert {name for name in found if name.partition("/")[0] in kinds} == expected.keys()


async def assert_work_continues(client: AsyncClient) -> None:
    """The unique key, the priorities and the dependency recorded by the release still apply."""
    duplicate = TaskSpec(b"a-duplicate.....", "idle", b"", "two", unique_key="two-key")
    assert (await client.call(messages.Submit((duplicate,)))).existing[0].task_id == b"two-pending....."
    await client.resume_queue("two")
    await client.call(messages.Register(b"a-new-session...", "new", ("two",), ("idle",), 0))
    first, second = (await client.call(messages.Claim(10))).tasks
    assert (first.payload, second.payload) == (b"\x00\xffpending", b"\x00\xffrequeued")
    await client.call(messages.Settle((messages.SettleItem(first.task_id, first.token),)))
    assert [task.payload for task in (await client.call(messages.Claim(10))).tasks] == [b"\x00\xffblocked"]


async def until_count(client: AsyncClient, count: int, **filters: str) -> None:
    async with asyncio.timeout(120):
        while (await client.list_tasks(limit=1, **filters)).total != count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def open_twice(data_dir: Path, release: str, *, is_restored: bool = False) -> None:
    """The second start reads what this version wrote on top of the release's data."""
    namespaces = ("default", NAMESPACE) if release in recorded_since("0.3.0") else ("default",)
    for is_second_start in (False, True):
        async with serving(data_dir, ManualClock(RECORDED_AT_MS)) as at:
            await assert_intact(at, release, is_restored=is_restored)
            for namespace in namespaces if is_second_start else ():
                async with AsyncClient(address_of(at, namespace)) as client:
                    await assert_work_continues(client)


def test_a_data_directory_verifies_and_opens(recorded: Path, release: str) -> None:
    assert admin(["verify", str(recorded / "stopped")]) == 0
    asyncio.run(open_twice(recorded / "stopped", release))


def test_a_backup_verifies_and_restores(recorded: Path, release: str) -> None:
    assert admin(["verify", str(recorded / "backup")]) == 0
    assert admin(["restore", str(recorded / "backup"), "--data-dir", str(recorded / "restored")]) == 0
    asyncio.run(open_twice(recorded / "restored", release, is_restored=True))


@since_0_5_0
def test_a_continuous_backup_verifies_and_restores(recorded: Path, release: str) -> None:
    url = (recorded / "continuous").as_uri()
    assert admin(["verify", url]) == 0
    assert admin(["restore", url, "--data-dir", str(recorded / "restored")]) == 0
    asyncio.run(open_twice(recorded / "restored", release, is_restored=True))


def test_unapplied_journal_entries_are_replayed(recorded: Path, release: str) -> None:
    store = RocksStore.open(str(recorded / "crashed/store"), create=False)
    paused_queues = [name for name, _ in store.scan(Table.QUEUE)]
    store.close()
    assert b"one" in paused_queues
    assert b"two" not in paused_queues, "queue two must exist only in the journal"
    asyncio.run(open_twice(recorded / "crashed", release))


@since_0_2_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_typed_values_workflows_and_saved_steps_continue(recorded: Path, directory: str) -> None:
    clock = ManualClock(RECORDED_AT_MS + 31 * 60_000)
    expected = {"done": ORDER, "later": ORDER, "failed": 10, "durable": [ORDER, 40, "first", "second"]}
    async with serving(recorded / directory, clock) as at:
        with Shop(at["tcp"], clock) as shop:
            for prefix in ("one", "two"):
                assert await asyncio.to_thread(shop.finish_work, prefix) == expected
    assert sorted(shop.calls) == ["double 3", "double 3", "echo", "echo"]


@since_0_2_0
async def test_flow_control_and_sealed_fields_still_hold(recorded: Path) -> None:
    async with (
        serving(recorded / "stopped", ManualClock(RECORDED_AT_MS)) as at,
        AsyncClient(at["tcp"]) as client,
    ):
        debounced = FlowSpec(debounce_ms=1_000, debounce_key="two")
        again = TaskSpec(b"debounced-again.", "idle", b"", "two-flow", flow=debounced)
        assert (await client.call(messages.Submit((again,)))).existing[0].task_id == b"two-debounced..."
        await client.call(messages.Register(b"a-new-session...", "new", ("two-flow",), ("limited",), 0))
        assert [task.task_id for task in (await client.call(messages.Claim(10))).tasks] == [
            b"two-plain2......"
        ]
        assert not (await client.kv.put("two-fields", b"other", field="sealed")).written


@since_0_2_0
async def test_work_that_spans_several_log_entries_resumes(recorded: Path) -> None:
    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / "interrupted", clock) as at, AsyncClient(at["tcp"]) as client:
        await until_count(client, 0, status="blocked", queue="default")
        for task_type, status in (("member", "pending"), ("dependent", "dead_letter")):
            assert (await client.list_tasks(task_type=task_type, status=status, limit=1)).total == 2_500


@since_0_2_0
async def test_celery_messages_and_results_and_outbox_rows_are_read(recorded: Path, release: str) -> None:
    directory, clock = recorded / "application", ManualClock(RECORDED_AT_MS)
    async with serving(directory / "data", clock) as at, AsyncClient(at["tcp"]) as client:
        assert await frameworks.run("read", directory, at["tcp"]) == ["shop.add", [2, 3], {"sum": 5}]
        task_ids = [frameworks.OUTBOX_TASK_ID]
        if release in recorded_since("0.4.0"):
            task_ids.append(frameworks.SQLALCHEMY_TASK_ID)
        for each in task_ids:
            relayed = await client.get_task(each, with_payload=True)
            assert (relayed.queue, relayed.priority, relayed.payload) == ("mail", 7, b"\x92\x91\x2a\x80")
        assert [(key.name, key.concurrency) for key in (await client.limits()).keys] == [("receipt", 2)]


@since_0_3_0
def test_the_recording_has_every_kind_of_row_that_the_release_declares(recorded: Path, release: str) -> None:
    stored = rows.stored_kinds(recorded / "stopped") | rows.stored_kinds(recorded / "interrupted")
    if release in recorded_since("0.10.0"):
        stored |= rows.stored_kinds(recorded / CALLS)
    retired = {"extra/wq"} if release in recorded_since("0.4.0") else set()  # written below cluster version 4
    assert stored == recordings.load(release, "rows").keys() - retired
    assert (recorded / "interrupted/history.unsaved").exists()


@since_0_3_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_encrypted_durable_tasks_and_their_streams_continue(recorded: Path, directory: str) -> None:
    clock, room = ManualClock(RECORDED_AT_MS + 31 * 60_000), f"room of {GUEST}"
    async with serving(recorded / directory, clock) as at:
        with Travel(at["tcp"], clock) as travel:
            for prefix in ("one", "two"):
                results = await asyncio.to_thread(travel.finish_work, prefix)
                failure, quote = results.pop("tolerant")
                assert (isinstance(failure, TaskFailed), quote) == (True, 20)
                assert results == {
                    "paid": [room, "card"],
                    "restarted": [room, "cash"],
                    "successor": [room, "forwarded"],
                    "asking": "timed out",
                    "scheduled": 2,
                }
                items = await asyncio.to_thread(travel.stream, prefix, "paid")
                one_pass = ["searching", "reserved"]
                assert items == [*one_pass, Restarted(2), *one_pass, "booked"]
    # No saved step is called again, whether it returned or raised, and only a cancelled booking is released.
    assert sorted(travel.calls) == sorted(2 * ["quote 2", "quote 5", "quote 50", f"release {room}"])


@since_0_4_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_selects_races_and_offloaded_values_continue(recorded: Path, directory: str) -> None:
    def finish(auction: Auction, prefix: str) -> None:
        assert auction.handle(prefix, "sold").info().progress == (0.5, "bidding")
        assert auction.finish_work(prefix) == {
            "sold": ["lot 7", "none", ["bid", 10], ["bid", 20], 0],
            "resold": ["lot 7", "none", ["bid", 10], ["bid", 20], 1],
            "race": [["quick", "slow"], "win", 30, 40],
            "catalogue": 5 * PHOTO,
            "printed": 5 * PHOTO,
        }
        items = list(auction.handle(prefix, "sold").stream(timeout=30))
        assert items == ["holding", "taken back", Restarted(1), "holding", "open", "sold"]
        assert list(auction.handle(prefix, "catalogue").stream(timeout=30)) == [3 * PHOTO]
        refused = auction.handle(prefix, "refused")
        assert REFUSAL in refused.info().error
        with Client(at["tcp"]) as without_keys:
            assert REFUSAL not in without_keys.get_task(refused.id).error

    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / directory, clock) as at:
        with Auction(at["tcp"], clock, recorded) as auction:
            for prefix in ("one", "two"):
                await asyncio.to_thread(finish, auction, prefix)
    # No step or child runs again, whether it returned, raised or was cancelled.
    assert auction.calls == ["free lot 7", "free lot 7"]


@since_0_5_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_parked_patched_and_continued_tasks_finish(recorded: Path, directory: str) -> None:
    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / directory, clock) as at, AsyncClient(at["tcp"]) as client:
        assert (await client.list_tasks(parked=True, queue="rental")).total == 4
        clock.advance(10_000)  # past the backoff of the parked tasks
        await until_count(client, 4, status="pending", queue="rental")
        with Rental(at["tcp"], clock) as rental:
            for prefix in ("one", "two"):
                assert await asyncio.to_thread(rental.finish_work, prefix) == {
                    "renamed": ["hold van", False, "full"],
                    "patched": ["hold bus", True, "full"],
                    "parked": ["hold cab", True, "late"],
                    "invoice": ["draft", "send", "cash"],
                    "meter": 15,
                }
    # No saved step runs again, and only the cancelled rentals are released.
    assert rental.calls == ["release", "release"]


@since_0_5_0
@pytest.mark.parametrize(("version", "verdict"), [("second", "4 fit"), ("broken", "4 of 4 would be parked")])
def test_saved_histories_are_replayed(recorded: Path, version: str, verdict: str) -> None:
    with Rental("nowhere.invalid:1", ManualClock(RECORDED_AT_MS)) as rental:
        rental.deploy("two", version)
        report = rental.check_histories(recorded / HISTORIES / "two")

    assert {f"two.rent: {verdict}", "two.invoice: 1 fit", "two.meter: 1 fit"} <= set(report)
    assert not rental.calls


async def continue_cafe(data_dir: Path, clock: ManualClock, act: Callable[[Cafe], None]) -> None:
    """Call `act` for the work named `two`, which `stopped` has in its store and `crashed` in its journal."""
    async with serving(data_dir, clock) as at:
        with Cafe(at["tcp"], clock) as cafe:
            cafe.serve("two")
            await asyncio.to_thread(act, cafe)


@since_0_6_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_answers_stand_and_open_asks_are_answered(recorded: Path, directory: str) -> None:
    def act(cafe: Cafe) -> None:
        assert [cafe.answer("busy", item) for item in ("tea", "milk")] == [1, 2]
        for item, reason in (("caviar", "sold out"), (7, "str")):
            with pytest.raises(Rejected, match=reason):
                cafe.answer("busy", item)
        assert cafe.answer("cancelled", "tea") == 1
        with pytest.raises(NoReply):
            cafe.answer("cancelled", "wine")

        cafe.handle("busy").signal("age checked")
        cafe.order("busy", "juice")

        assert [cafe.answer("busy", item) for item in ("wine", "water", "juice")] == [3, 4, 5]
        assert cafe.calls == ["pour wine", "pour water", "pour juice"]

    await continue_cafe(recorded / directory, ManualClock(RECORDED_AT_MS), act)


@since_0_6_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_a_closed_task_refuses_messages_and_an_idle_one_closes(recorded: Path, directory: str) -> None:
    def assert_closed(cafe: Cafe, name: str) -> None:
        assert not cafe.handle(name).info().has_ended
        with pytest.raises(InvalidStatus):
            cafe.order(name, "tea")

    def act(cafe: Cafe) -> None:
        assert_closed(cafe, "closed")

        clock.advance(IDLE_S * 1_000)
        wait_until(lambda: cafe.handle("closed").status() == cafe.handle("idle").status() == "pending")
        cafe.worker.drain()

        assert cafe.handle("closed").result(DEADLINE_S) == ["soup"]
        assert_closed(cafe, "idle")

    clock = ManualClock(RECORDED_AT_MS)
    await continue_cafe(recorded / directory, clock, act)


@since_0_6_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_exhausted_tasks_stay_parked_until_a_retry_or_a_cancel(
    recorded: Path, release: str, directory: str
) -> None:
    of_pharmacy = 2 if release in recorded_since("0.12.0") else 0

    def act(cafe: Cafe) -> None:
        assert cafe.worker.drain() == []
        assert cafe.app.client.stats().exhausted_count == of_pharmacy + 8

        cafe.handle("retried").retry()
        cafe.handle("caller").retry()
        cafe.handle("refunded").cancel()
        cafe.handle("dropped").cancel(compensate=False)
        cafe.worker.drain()

        assert [cafe.handle(name).result(DEADLINE_S) for name in ("retried", "caller")] == ["cake", "cake"]
        assert cafe.calls == ["refund refunded"]
        assert cafe.app.client.stats().exhausted_count == of_pharmacy + 4  # those named `one`

    await continue_cafe(recorded / directory, ManualClock(RECORDED_AT_MS), act)


async def continue_ledger(data_dir: Path, act: Callable[[Ledger], None]) -> None:
    clock = ManualClock(RECORDED_AT_MS)
    async with serving(data_dir, clock) as at:
        with Ledger(at["tcp"], clock, data_dir.parent) as ledger:
            ledger.serve("two")
            await asyncio.to_thread(act, ledger)


@since_0_7_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_named_tasks_are_found_with_their_published_values(recorded: Path, directory: str) -> None:
    def act(ledger: Ledger) -> None:
        stages = [ledger.handle(key).read("stage") for key in (WAITING, FAILED, ENDED)]
        assert stages == ["recorded", "recorded", "closed"]
        assert "two.bill: 1 fit" in ledger.check_replay(source=recorded / HISTORIES / "two-ledger")

        handle = ledger.bill.named(WAITING).send(WAITING)
        handle.signal("close")
        ledger.worker.drain()

        assert (handle.result(DEADLINE_S), handle.read("stage")) == (f"entry {WAITING}", "closed")
        assert ledger.charges == ledger.writes == []

    await continue_ledger(recorded / directory, act)


@since_0_7_0
async def test_repeated_steps_have_the_releases_keys_and_find_its_rows(recorded: Path) -> None:
    def act(ledger: Ledger) -> None:
        handle = ledger.handle(FAILED)
        first, second = handle.read("charges")

        handle.retry(from_step="charge")
        handle.signal("close")
        ledger.worker.drain()

        assert handle.result(DEADLINE_S) == f"entry {FAILED}"
        assert (ledger.charges, ledger.writes) == ([first, second], [])

    await continue_ledger(recorded / "stopped", act)


@since_0_7_0
async def test_a_write_that_django_committed_once_is_not_repeated(recorded: Path, release: str) -> None:
    directory = recorded / "application"
    async with serving(directory / "data", ManualClock(RECORDED_AT_MS)) as at:
        assert await frameworks.run("credit", directory, at["tcp"]) == f"500 credited by {release}"


@since_0_8_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
@pytest.mark.parametrize("parcel", [IN_TRANSIT, LOST])
async def test_a_send_or_a_signal_takes_effect_once_when_its_step_is_replayed_or_repeated(
    recorded: Path, directory: str, parcel: str
) -> None:
    def act(courier: Courier) -> None:
        assert "two.ship: 1 fit" in courier.check_replay(source=recorded / HISTORIES / "two-courier")
        shipment = courier.ship.named(parcel).handle()
        if parcel == LOST:
            shipment.retry(from_step="notify")
        shipment.signal("delivered")
        courier.worker.drain()
        tracking = courier.track.send(parcel)
        tracking.signal("scan", "door")
        courier.worker.drain()

        assert courier.app.handle(shipment.result(DEADLINE_S)).result(DEADLINE_S) == f"{parcel} notified"
        assert tracking.result(DEADLINE_S) == ["depot", "van"]
        assert courier.notices == []

    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / directory, clock) as at:
        with Courier(at["tcp"], clock) as courier:
            courier.serve("two")
            await asyncio.to_thread(act, courier)


@since_0_10_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_typed_failures_cancelled_calls_and_waits_for_results_continue(
    recorded: Path, directory: str
) -> None:
    def act(hotel: Hotel) -> None:
        (failure,) = hotel.handle("bills").failures()
        assert (isinstance(failure, CardDeclined), failure.code) == (True, 54)
        assert hotel.handle("bills").progress().failed == 1

        hotel.handle("stay").signal("paid", "cash")
        hotel.handle("guest").signal("leave")
        hotel.handle("book").signal("confirmed")
        hotel.app.client.resume_queue("two-refund")
        hotel.worker.drain()

        assert hotel.handle("review").result(DEADLINE_S) == [len(NIGHTS), 54, "cash"]
        assert hotel.handle("guest").result(DEADLINE_S) == "thanks"
        assert hotel.handle("book").result(DEADLINE_S) is True
        assert hotel.calls == ["refund receipt of visa"]

    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / directory, clock) as at:
        with Hotel(at["tcp"], clock) as hotel:
            hotel.serve("two")
            await asyncio.to_thread(act, hotel)


@since_0_10_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_declared_options_and_a_tenants_turn_still_hold(recorded: Path, directory: str) -> None:
    async with (
        serving(recorded / directory, ManualClock(RECORDED_AT_MS)) as at,
        AsyncClient(at["tcp"]) as client,
    ):
        spec = TaskSpec(ids.new_id(), "two-declared", msgpack.packb([["acme"], {}]), omitted=OMITS_ALL)
        await client.call(messages.Submit((spec,)))
        sent = await client.call(messages.GetTask(spec.task_id))
        assert (sent.queue, sent.priority, sent.unique_key) == ("two-options", 9, "report acme")

        queues, types = ("two-early", "two-tenants"), ("two-declared", "tenants")
        await client.call(messages.Register(b"a-new-session...", "new", queues, types, 0))
        tasks = (await client.call(messages.Claim(10))).tasks
        assert [task.timeout_ms for task in tasks if task.queue == "two-early"] == [7 * 60_000]
        turns = [task.task_id[4:].rstrip(b".") for task in tasks if task.queue == "two-tenants"]
        assert turns == [b"acme1", b"acme2", b"globex0", b"acme3"]


@since_0_10_0
async def test_stopped_calls_end_and_their_compensation_reads_a_large_result(recorded: Path) -> None:
    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / CALLS, clock) as at, AsyncClient(at["tcp"]) as client:

        async def reason_of(name: str) -> str:
            return (await client.call(messages.GetTask(named_id(name, "")))).state_reason

        async def are_named() -> bool:
            clock.advance(10_000)  # nobody reports that the children have stopped
            return all(["'pay' may not be compensated" in await reason_of(name) for name in INTERRUPTED])

        assert UNREADABLE in await reason_of("asleep")
        worker = Worker(client)
        await worker.register("undoes", "undo")
        undo = await worker.claim()
        pages = result_pages(client, find_reference(undo.payload)[0], (undo.task_id, undo.token))
        assert msgpack.unpackb(b"".join([page async for page in pages])) == PAGES * [PAGE]

        async with AsyncClient(at["tcp"]) as other:
            worker = Worker(other)
            await worker.register("second")
            await client.call(messages.Signal(named_id("deployed", ""), "go on", ids.new_id()))
            await worker.settle(await worker.claim(), Cause.ERROR, error="NameError")
        assert (await client.stats()).exhausted_count == 1

        clock.advance(FINISH_MS)
        for name in INTERRUPTED:
            await client.call(messages.Cancel(named_id(name, "")))
        await async_wait_until(are_named)


@since_0_11_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_holds_pauses_late_options_and_defaults_still_apply(recorded: Path, directory: str) -> None:
    async with (
        serving(recorded / directory, ManualClock(RECORDED_AT_MS)) as at,
        AsyncClient(at["tcp"]) as client,
    ):
        held = ("two-broken", ("failing",), "OSError: the disk is full")
        assert held in (await client.stats()).held_workers
        assert (await client.list_tasks(task_type="two-late", argument="pages=1")).total == 1
        schedules = (await client.call(messages.ListSchedules())).schedules
        assert [each.queue for each in schedules if each.name == "two-late"] == ["two-late"]
        assert (await client.call(messages.GetTask(named_id("two", "late")))).unique_key == "two-late acme"

        types = ("two-halted", "two-unknown")
        worker = messages.Register(b"a-new-session...", "new", ("two-halted",), types, 0)
        await client.call(worker._replace(task_options=(DeclaredOptions("two-unknown", "two-halted"),)))
        assert [task.task_type for task in (await client.call(messages.Claim(10))).tasks] == ["two-unknown"]
        await client.call(messages.SetLimit("type", "two-halted", paused=False))
        assert [task.task_type for task in (await client.call(messages.Claim(10))).tasks] == ["two-halted"]


@since_0_11_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_a_replay_restores_changed_inputs_and_compares_their_digests(
    recorded: Path, directory: str
) -> None:
    def act(workshop: Workshop) -> None:
        workshop.serve("two", metal="titanium")
        assert "two.workshop.assemble: 1 of 1 would be parked" in workshop.check_replay()

        workshop.serve("two")
        workshop.handle("assemble").signal("collected")
        workshop.handle("desk").signal("close")
        workshop.worker.drain()

        assert workshop.handle("assemble").result(DEADLINE_S) == [ASSEMBLED, 3, CATALOGUE]
        assert "without reading the signal 'request'" in workshop.handle("desk").info().state_reason
        assert workshop.calls == []

    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / directory, clock) as at, AsyncClient(at["tcp"]) as client:
        page = await client.call(
            messages.ListSteps(ids.from_text(task_id("two", "assemble")), for_replay=True)
        )
        saved = {step.name: StepFingerprint.unpack(step.signature) for step in page.steps}
        assert all(saved[name].flags & HAS_CHANGES for name in ("weld", "mount", "count", "photograph"))
        assert saved["weld"].inputs and saved["paint"].undo_inputs and saved["photograph"].deploys

        with Workshop(at["tcp"], clock, recorded) as workshop:
            await asyncio.to_thread(act, workshop)


@since_0_11_0
async def test_a_failure_that_its_caller_has_gone_on_from_becomes_handled(recorded: Path) -> None:
    async with (
        serving(recorded / "interrupted", ManualClock(RECORDED_AT_MS)) as at,
        AsyncClient(address_of(at, "marking")) as client,
    ):

        async def is_handled() -> bool:
            return (await client.call(messages.GetTask(named_id("member", "2499")))).activity == "handled"

        await async_wait_until(is_handled)


@since_0_12_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_a_replay_compares_whole_inputs_and_restores_records_and_responses(
    recorded: Path, directory: str
) -> None:
    def act(pharmacy: Pharmacy) -> None:
        for name, change in {
            "patient": {"patient_id": 2},
            "doses": {"dose": 6},
            "leaflet": {"warning": "wine"},
        }.items():
            pharmacy.serve("two", **change)
            assert f"{name!r} differs" in "".join(pharmacy.check_replay())

        pharmacy.serve("two")
        pharmacy.handle("dispense").signal("collected")
        pharmacy.worker.drain()

        assert pharmacy.handle("dispense").result(DEADLINE_S) == DISPENSED
        assert pharmacy.calls == []

    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / directory, clock) as at:
        with Pharmacy(at["tcp"], clock) as pharmacy:
            await asyncio.to_thread(act, pharmacy)


@since_0_12_0
@pytest.mark.parametrize("directory", ["stopped", "crashed"])
async def test_retries_end_a_parked_failure_and_a_failed_compensation(recorded: Path, directory: str) -> None:
    def act(pharmacy: Pharmacy) -> None:
        delayed, refused = pharmacy.handle("delayed order"), pharmacy.handle("refused order")
        assert "it is compensated only if you cancel it" in delayed.info().state_reason
        assert "the failed compensation 'refund'" in refused.info().state_reason

        delayed.retry()
        assert pharmacy.app.client.retry_tasks(status="dead_letter", task_type="two.pharmacy.refund")
        pharmacy.worker.drain()

        assert delayed.result(DEADLINE_S) == "ordered"
        assert refused.info().state_reason.endswith("it is out of stock")
        assert pharmacy.calls == ["refund"]

    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / directory, clock) as at:
        with Pharmacy(at["tcp"], clock) as pharmacy:
            pharmacy.serve("two")
            await asyncio.to_thread(act, pharmacy)


@since_0_12_0
def test_a_store_that_the_eraser_has_rewritten_verifies_and_opens(recorded: Path) -> None:
    async def list_ids() -> list[bytes]:
        async with (
            serving(recorded / ERASED, ManualClock(RECORDED_AT_MS)) as at,
            AsyncClient(at["tcp"]) as client,
        ):
            return [task.task_id for task in (await client.call(messages.ListTasks())).tasks]

    assert admin(["verify", str(recorded / ERASED)]) == 0
    assert asyncio.run(list_ids()) == [named_id(ERASED, "kept")]


@since_0_6_0
async def test_each_cluster_continues_its_generation_of_a_backup(recorded: Path) -> None:
    backup = SharedBackup(recorded / GENERATIONS)

    await backup.submit("original", "upgraded", generation=1, minute=3)
    await backup.submit("rehearsal", "also upgraded", generation=2, minute=4)

    assert await restored(backup.store, number=1) == ids_of("shared", "real", "upgraded")
    assert await restored(backup.store, number=2) == ids_of("shared", "rehearsed", "also upgraded")


@since_0_6_0
async def test_a_restore_must_choose_between_generations_and_begins_another(
    recorded: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    backup = SharedBackup(recorded / GENERATIONS)
    assert await backup.restore("recovered") == 1
    assert "--generation" in capsys.readouterr().err
    assert await restored(backup.store, RECORDED_AT_MS) == ids_of("shared")

    assert await backup.restore("recovered", "--generation=1") == 0
    await backup.submit("recovered", "later", generation=3, minute=3)

    assert await restored(backup.store) == ids_of("shared", "real", "later")


@since_0_5_0
async def test_an_abandoned_attempt_still_holds_its_key(recorded: Path) -> None:
    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / "stopped", clock) as at:
        assert await claim(at["tcp"], "stuck") == set()
        clock.advance(11 * 60_000)
        assert await claim(at["tcp"], "stuck", at_least=1) == {b"two-behind"}


async def claim(address: str, task_type: str, at_least: int = 0, ignored: bytes = b"") -> set[bytes]:
    """Take tasks in a new session, because a jump of the clock ends the earlier ones for their silence."""
    async with AsyncClient(address) as client, asyncio.timeout(120):
        await client.call(
            messages.Register(ids.new_id(), f"claims-{at_least}", (f"two-{task_type}",), (task_type,), 0)
        )
        claimed: set[bytes] = set()
        while True:
            claimed |= {task.task_id.rstrip(b".") for task in (await client.call(messages.Claim(10))).tasks}
            claimed.discard(ignored)
            if len(claimed) >= at_least:
                return claimed


@since_0_3_0
@pytest.mark.parametrize("namespace", ["default", NAMESPACE])
async def test_closed_keys_hold_their_tasks_until_their_time(recorded: Path, namespace: str) -> None:
    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / "stopped", clock) as at:
        address = address_of(at, namespace)
        assert await claim(address, "closed") == {b"two-key-opened2"}
        clock.advance(3_600_000)
        # The first session's task returns too, if the broker has noticed its lost worker by then.
        claimed = await claim(address, "closed", at_least=5, ignored=b"two-key-opened2")
        assert claimed == {b"two-key-" + key for key in b"broken2 costly2 opened1 paused1 paused2".split()}


@since_0_3_0
async def test_interrupted_work_in_namespaces_resumes(recorded: Path) -> None:
    clock = ManualClock(RECORDED_AT_MS)
    async with serving(recorded / "interrupted", clock) as at:
        async with AsyncClient(address_of(at, "collecting")) as client:
            group = await client.call(messages.GetTask(b"one-group.......", wait_ms=30_000))
            assert msgpack.unpackb(group.result) == list(range(2_500))
        async with AsyncClient(address_of(at, "staged")) as client:
            await until_count(client, 600, status="pending")
        async with AsyncClient(address_of(at, "resizing")) as client:
            # The last key in the order of the slices, which the release had not reached.
            flow = FlowSpec(concurrency=1, concurrency_key="999")
            specs = tuple(TaskSpec(bytes([n]) * 16, "keyed", b"", "other", flow=flow) for n in (1, 2, 3))
            await client.call(messages.Submit(specs))
            await client.call(messages.Register(b"a-new-session...", "new", ("other",), ("keyed",), 0))
            assert len((await client.call(messages.Claim(10))).tasks) == 2
        async with AsyncClient(address_of(at, "stopping")) as client:
            assert not (await client.list_tasks(task_type="undo", status="pending")).total
            clock.advance(61_000)  # the cancelled attempt is awaited for a minute
            await until_count(client, 1, task_type="undo", status="pending")
