"""`tq-admin recover` adds one namespace's missing tasks from a backup to a running broker."""

import asyncio
import json
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from msgpack import packb

import tq
from tests.integration.compatibility import recordings
from tests.integration.compatibility.application import task_id
from tests.integration.compatibility.broker import NAMESPACE, RECORDED_AT_MS, serving
from tests.integration.compatibility.travel import GUEST, Travel
from tests.support.admin import Admin
from tests.support.release import LAST_RELEASE, unpack
from tests.support.waiting import wait_until
from tq import Client, TaskNotFound, messages
from tq.broker.machine.workflows import passes
from tq.clock import ManualClock, SystemClock
from tq.messages.namespaces import CreateNamespace, DeleteNamespace, ListNamespaces, NamespaceSettings
from tq.messages.workflows import AS_ARGUMENT, CALL, CHAIN, GROUP
from tq.model import ids
from tq.model.metadata import RESTARTS
from tq.model.task import COMPLETED, DEAD_LETTER, METADATA_BYTES_MAX, Cause, FlowSpec, TaskSpec
from tq.workflows.tree import Call, Composite, plan, plan_compensation

HOUR_MS = 3_600_000


@contextmanager
def broker_at(data_dir, clock):
    """A real broker on a thread, and its address."""
    with ThreadPoolExecutor(1) as thread:
        ready, stop = Future(), Future()

        async def serve():
            async with serving(data_dir, clock) as addresses:
                ready.set_result(addresses["tcp"])
                await asyncio.wrap_future(stop)

        running = thread.submit(asyncio.run, serve())
        running.add_done_callback(lambda done: ready.done() or ready.set_exception(done.exception()))
        try:
            yield ready.result()
        finally:
            stop.set_result(None)
            running.result()


class Cluster:
    def __init__(self, address, clock, directory, stack):
        self.address, self.clock, self.backup = address, clock, directory / "backup"
        self._stack = stack
        self.default = self.connect("default")

    def connect(self, namespace):
        return self._stack.enter_context(Client(f"{self.address}/{namespace}", timeout=60))

    def create(self, namespace, **settings):
        self.default.call(CreateNamespace(namespace, NamespaceSettings(**settings)))
        return self.connect(namespace)

    def back_up(self):
        self.default.backup(str(self.backup))

    def run(self, namespace, *flags):
        return Admin(self.address).run("recover", str(self.backup), namespace, "--yes", *flags)

    def recover(self, namespace, *flags):
        done = self.run(namespace, *flags, "--format", "json")
        report = json.loads(done.out or pytest.fail(done.errors))
        assert done.exit_code == bool(report["left_out"] or report["failed"]), done.errors
        return report


@pytest.fixture
def cluster(tmp_path):
    clock = ManualClock(SystemClock().now_ms())
    with broker_at(tmp_path / "data", clock) as address, ExitStack() as stack:
        yield Cluster(address, clock, tmp_path, stack)


def id_of(name):
    return name.encode().ljust(16, b".")


def submit(client, name, **options):
    client.call(messages.Submit((TaskSpec(id_of(name), "job", name.encode(), **options),)))


def view(client, name):
    return client.call(messages.GetTask(id_of(name), with_payload=True))


def run_next(client, queue, session="session", **outcome):
    client.call(messages.Register(id_of(session), "worker", (queue,), ("job",), 0, loads_results=True))
    (task,) = client.call(messages.Claim(1)).tasks
    client.call(messages.Settle((messages.SettleItem(task.task_id, task.token, **outcome),)))


def counts(report):
    return {
        name: report[name]
        for name in ("waiting", "workflow", "finished", "schedule", "existing")
        if report[name]
    }


@pytest.mark.parametrize("shape", ["task", "chain"])
def test_the_compensation_of_a_cancelled_call_keeps_its_input_or_is_reported(cluster, shape):
    shop = cluster.create("shop")
    submit(shop, "order")
    shop.call(messages.Register(id_of("session"), "worker", ("default",), ("job",), 0))
    (order,) = shop.call(messages.Claim(1)).tasks
    step, pay = messages.StepRef(order.task_id, order.token, "pay"), Call(TaskSpec(id_of("pay"), "job"))
    refund = Call(TaskSpec(id_of("refund"), "job", packb([[], {}]), "idle"), AS_ARGUMENT)
    undo = refund if shape == "task" else Composite(CHAIN, (refund,), task_id=id_of("chain"))
    shop.call(plan(pay, bytes, step)[0]._replace(compensation=plan_compensation(undo, bytes, pay)))
    (child,) = shop.call(messages.Claim(1)).tasks
    shop.call(messages.Settle((messages.SettleItem(child.task_id, child.token, result=packb("receipt")),)))
    shop.call(messages.AwaitStep(step, CALL, position=1, is_cancelled=True, stops_child=True))
    cluster.back_up()
    cluster.default.call(DeleteNamespace("shop"))

    report = cluster.recover("shop")

    if shape == "task":
        assert view(cluster.connect("shop"), "refund").payload == packb([["receipt"], {}])
    else:
        assert "undoes a cancelled child" in report["left_out"][ids.to_text(id_of("chain"))]


def test_a_large_result_and_a_dead_letter_that_refers_to_one_are_reported(cluster, monkeypatch):
    monkeypatch.setattr(passes, "PASSED_RESULT_BYTES_MAX", 5)
    shop = cluster.create("shop")
    submit(shop, "order")
    shop.call(messages.Register(id_of("session"), "worker", ("default",), ("job",), 0))
    (order,) = shop.call(messages.Claim(1)).tasks
    step = messages.StepRef(order.task_id, order.token, "pay")
    pay, report = (
        Composite(GROUP, (Call(TaskSpec(id_of(f"in {name}"), "job")),), task_id=id_of(name))
        for name in ("pay", "report")
    )
    refund = Call(TaskSpec(id_of("refund"), "job", packb([[], {}])), AS_ARGUMENT)
    shop.call(plan(pay, bytes, step)[0]._replace(compensation=plan_compensation(refund, bytes, pay)))
    shop.call(plan(report, bytes)[0])
    for _ in range(2):
        run_next(shop, "default", result=packb("receipt"))
    shop.call(messages.AwaitStep(step, CALL, position=1, is_cancelled=True, stops_child=True))
    run_next(shop, "default", cause=Cause.FATAL, error="Declined")
    cluster.back_up()
    cluster.default.call(DeleteNamespace("shop"))

    left_out = cluster.recover("shop")["left_out"]

    assert "its result is too large to copy" in left_out[ids.to_text(id_of("report"))]
    assert "undoes a cancelled child" in left_out[ids.to_text(id_of("refund"))]


def test_a_deleted_namespace_returns_and_its_neighbour_is_not_rolled_back(cluster):
    shop, other = cluster.create("shop", max_waiting=77), cluster.create("other")
    now_ms, flow = cluster.clock.now_ms(), FlowSpec(concurrency=2, concurrency_key="tenant")
    submit(shop, "done", queue="one")
    run_next(shop, "one", result=b"result")
    submit(shop, "dead", queue="one", metadata={"a": "b"})
    run_next(shop, "one", cause=Cause.FATAL, error="ValueError: bad\ntraceback")
    submit(shop, "plain", priority=7, max_retries=9, metadata={"k": "v"}, flow=flow, unique_key="key")
    submit(shop, "delayed", schedule_at_ms=now_ms + HOUR_MS, expires_at_ms=now_ms + 2 * HOUR_MS)
    submit(shop, "blocked", dependencies=(id_of("plain"),))
    shop.call(messages.SetSchedule(messages.ScheduleSpec("nightly", TaskSpec(bytes(16), "job"), "0 3 * * *")))
    shop.pause_queue("one")
    shop.kv.put("key", b"value")
    submit(other, "purged")
    cluster.back_up()
    names = ("done", "dead", "plain", "delayed", "blocked")
    fields = ["state", "payload", "result", "error", "queue", "priority", "max_retries", "metadata", "flow"]
    fields += ["unique_key", "dependencies", "schedule_at_ms", "expires_at_ms"]

    def contents(client):
        return [[getattr(view(client, name), field) for field in fields] for name in names]

    before = contents(shop)
    other.purge("pending")
    submit(other, "newer")
    cluster.default.call(DeleteNamespace("shop"))

    planned = cluster.recover("shop", "--dry-run")
    assert "shop" not in [each.name for each in cluster.default.call(ListNamespaces()).namespaces]
    report = cluster.recover("shop")

    assert report == planned | {"dry_run": False}
    assert counts(report) == {"waiting": 3, "finished": 2, "schedule": 1}
    assert [text.split()[1] for text in report["not_copied"]] == ["pause", "key-value"]
    shop = cluster.connect("shop")
    assert contents(shop) == before
    assert [each.cron for each in shop.call(messages.ListSchedules()).schedules] == ["0 3 * * *"]
    settings = {each.name: each.settings for each in cluster.default.call(ListNamespaces()).namespaces}
    assert settings["shop"].max_waiting == 77
    assert [task.task_id for task in other.call(messages.ListTasks()).tasks] == [id_of("newer")]
    assert counts(cluster.recover("shop")) == {"existing": 6}


def test_after_a_purge_only_the_missing_tasks_of_the_queue_return(cluster):
    client, debounced = cluster.default, FlowSpec(debounce_ms=HOUR_MS, debounce_key="key")
    submit(client, "finishes", queue="mail")
    submit(client, "purged", queue="mail", result_ttl_ms=1)
    submit(client, "unique", queue="mail", unique_key="key")
    submit(client, "dependent", queue="mail", dependencies=(id_of("unique"),))
    submit(client, "debounced", queue="mail", flow=debounced)
    submit(client, "elsewhere", queue="other")
    cluster.back_up()
    run_next(client, "mail")
    for status in ("blocked", "pending", "scheduled"):
        client.purge(status)
    submit(client, "new unique", unique_key="key")
    submit(client, "new debounced", queue="mail", flow=debounced)

    report = cluster.recover("default", "--queue", "mail")

    assert (report["waiting"], report["existing"]) == (3, 1)
    assert list(report["left_out"]) == [ids.to_text(id_of("unique"))]
    assert view(client, "dependent").dependencies == (id_of("new unique"),)
    assert view(client, "finishes").state == COMPLETED
    assert view(client, "purged").result_ttl_ms == 24 * HOUR_MS, "or a repetition would run it again"
    assert view(client, "new debounced").payload == b"new debounced"
    with pytest.raises(TaskNotFound):
        view(client, "elsewhere")


def test_a_recovery_that_a_quota_stopped_continues_when_it_is_repeated(cluster):
    shop = cluster.create("shop")
    specs = tuple(TaskSpec(id_of(f"task {number}"), "job") for number in range(600))
    shop.call(messages.Submit(specs))
    members = tuple(Call(TaskSpec(b"", "member")) for _ in range(1_500))
    parts = plan(Composite(messages.workflows.GROUP, members), ids.new_id)
    for part in parts:
        shop.call(part)
    cluster.back_up()
    cluster.default.call(DeleteNamespace("shop"))
    shop = cluster.create("shop", max_waiting=300)

    stopped = cluster.run("shop", "--timeout", "5")
    assert stopped.exit_code != 0
    assert "run the command again" in stopped.errors

    Admin(cluster.address).document("namespaces", "set", "shop", "--max-waiting", "none")
    assert len(parts) > 1
    shop.call(parts[0])  # as if interrupted between two parts
    report = cluster.recover("shop")
    assert (report["waiting"] + report["existing"], report["left_out"]) == (601, {})
    assert shop.list_tasks(task_type="job", limit=1).total == 600
    assert shop.list_tasks(task_type="member", limit=1).total == 1_500


def test_saved_steps_and_finished_members_run_again_only_on_request(cluster, tmp_path):
    address = cluster.address
    with broker_at(tmp_path / "before", cluster.clock) as before, Travel(before, cluster.clock) as travel:
        travel.start_work("one")
        travel.is_broken = True
        failed = travel._book.send(GUEST)
        travel._worker.drain()
        untouched = (travel._quote.s(2) | travel._quote.options(delay="1m").s()).send()
        Admin(before).document("backup", str(cluster.backup))
    started = {task_id("one", name) for name in ("paid", "abandoned", "restarted", "asking")}

    report = cluster.recover("default")
    assert report["left_out"].keys() > started | {failed.id}
    assert all("--restart" in report["left_out"][each] for each in started)
    assert (report["restarted"], report["workflow"]) == ({}, 1)
    with Travel(address, cluster.clock) as travel:
        travel._worker.drain()
        assert travel.calls == ["quote 2"]
        cluster.clock.advance(61_000)
        wait_until(lambda: (travel._worker.drain(), len(travel.calls) == 2)[1], every=0.05)
        assert travel.app.handle(untouched.id).result(timeout=60) == 2

    again = cluster.recover("default", "--restart")
    assert (again["restarted"].keys(), again["left_out"]) == (report["left_out"].keys(), {})
    assert "saved steps or signals" in again["restarted"][failed.id]
    assert cluster.default.call(messages.GetTask(ids.from_text(failed.id))).state == DEAD_LETTER
    with Travel(address, cluster.clock) as travel:
        booking = travel.app.handle(task_id("one", "paid"))
        booking.signal("paid", "card")
        travel._worker.drain()
        assert booking.result(timeout=60) == [f"room of {GUEST}", "card"]


@contextmanager
def charging(cluster):
    """A durable task that charges, registers a refund and waits, and the `ctx.restarts` of its charges."""
    charges = []
    travel = Travel(cluster.address, cluster.clock)

    @travel.app.task(name="charge", queue="travel")
    def charge():
        context = tq.current()
        assert RESTARTS not in context.metadata
        context.step("charge", charges.append, context.restarts)
        context.compensate("refund", travel._quote.si(1))
        context.wait_for_signal("go")

    with travel:
        yield travel, charge, charges


@pytest.mark.parametrize("shape", ["task", "member", "cancelled"])
def test_a_task_that_starts_over_never_has_an_earlier_idempotency_key(cluster, shape):
    with charging(cluster) as (travel, charge, charges):
        drain = travel._worker.drain
        handle = (travel._quote.s(2) | charge.si()).send() if shape == "member" else charge.send()

        def restart():
            handle.cancel()
            drain()
            handle.retry(restart=True)
            drain()

        drain()
        restart()
        if shape == "cancelled":
            handle.cancel()
            drain()
        cluster.back_up()
        if shape == "cancelled":
            handle.retry(restart=True)
            drain()
        else:
            restart()
        assert charges == [0, 1, 2]

        for _ in range(2):
            handle.cancel()
            drain()
            cluster.default.purge("cancelled")
            drain()
            assert handle.id in cluster.recover("default", "--restart")["restarted"]
            if shape == "cancelled":
                handle.retry()
            drain()
            assert cluster.recover("default", "--restart")["restarted"] == {}
            drain()
        restart()

    assert len(charges) == 6
    assert charges == sorted(set(charges))
    assert charges[-1] == charges[-2] + 1


def test_a_task_without_progress_keeps_its_restarts_or_is_left_out(cluster):
    with charging(cluster) as (travel, charge, charges):
        handle = charge.send()
        submit(cluster.default, "full", metadata={"k": "v" * (METADATA_BYTES_MAX - 1)})
        for each in (handle, travel.app.handle(ids.to_text(id_of("full")))):
            each.cancel()
            each.retry(restart=True)
        cluster.back_up()
        cluster.default.purge("pending")

        report = cluster.recover("default")
        travel._worker.drain()

    assert charges == [1]
    assert "metadata" in report["left_out"][ids.to_text(id_of("full"))]


def test_workflows_and_dependents_that_a_purge_failed_are_listed_and_can_be_retried(cluster):
    client = cluster.default
    submit(client, "purged", queue="mail")
    submit(client, "dependent", queue="other", dependencies=(id_of("purged"),))
    members = tuple(Call(TaskSpec(id_of(queue), "job", queue=queue)) for queue in ("mail", "last"))
    client.call(*plan(Composite(messages.workflows.CHAIN, members, task_id=id_of("chain")), ids.new_id))
    cluster.back_up()
    client.purge("pending", queue="mail")

    planned = cluster.recover("default", "--queue", "mail", "--dry-run")
    failed = cluster.recover("default", "--queue", "mail")["failed"]

    purged, dependent, chain = (ids.to_text(id_of(name)) for name in ("purged", "dependent", "chain"))
    assert failed.keys() == {dependent, chain}
    assert failed == planned["failed"] == cluster.recover("default")["failed"]
    assert failed[dependent].endswith(f"retry {dependent}`, but only once these have completed: {purged}")
    assert failed[chain] in cluster.run("default").out
    run_next(client, "mail")
    for each in failed:
        Admin(cluster.address).document("retry", each)
    for queue in ("other", "mail", "last"):
        run_next(cluster.connect("default"), queue, session=queue)
    assert [view(client, name).state for name in ("purged", "dependent", "chain")] == [COMPLETED] * 3
    assert cluster.recover("default")["failed"] == {}


def test_the_report_names_lost_unique_keys_missing_dependencies_and_an_unknown_queue(cluster):
    shop = cluster.create("shop")
    submit(shop, "unique", queue="mail", unique_key="key", unique_ttl_ms=HOUR_MS)
    run_next(shop, "mail")
    submit(shop, "first", queue="other")
    submit(shop, "second", queue="mail", dependencies=(id_of("first"),))
    submit(shop, "third", queue="mail", dependencies=(id_of("second"),))
    cluster.back_up()
    cluster.default.call(DeleteNamespace("shop"))

    planned = cluster.recover("shop", "--queue", "mail", "--dry-run")
    report = cluster.recover("shop", "--queue", "mail")

    first, second, third = (ids.to_text(id_of(name)) for name in ("first", "second", "third"))
    assert report == planned | {"dry_run": False}
    assert report["left_out"] == {
        second: f"job in mail: it depends on the task {first}, which is missing; recover its queue first",
        third: f"job in mail: it depends on the task {second}, which was left out",
    }
    assert report["not_copied"] == ["the unique keys of finished tasks (1); a resend of one runs again"]
    assert "queue 'mial'; did you mean 'mail'?" in cluster.run("shop", "--queue", "mial").errors


def test_nothing_changes_for_an_unknown_namespace_a_corrupt_backup_or_without_confirmation(cluster):
    submit(cluster.create("shop"), "task")
    cluster.back_up()
    cluster.default.call(DeleteNamespace("shop"))

    assert "no namespace 'shpo'; it has default, shop" in cluster.run("shpo").errors
    assert "add --yes" in Admin(cluster.address).run("recover", str(cluster.backup), "shop").errors
    with (cluster.backup / "store/CURRENT").open("ab") as file:
        file.write(b"x")
    assert "is corrupt; nothing was recovered" in cluster.run("shop").errors
    assert len(cluster.default.call(ListNamespaces()).namespaces) == 1


@pytest.mark.parametrize(
    ("release", "namespace"),
    [*((each, "default") for each in recordings.RECORDED), ("0.3.0", NAMESPACE), (LAST_RELEASE, NAMESPACE)],
)
def test_each_task_in_the_backup_of_a_release_is_recovered_or_reported(tmp_path, release, namespace):
    unpack((recordings.directory_of(release) / "directories.tar.xz").read_bytes(), tmp_path)
    assert (
        Admin().run("restore", str(tmp_path / "backup"), "--data-dir", str(tmp_path / "whole")).exit_code == 0
    )
    clock = ManualClock(RECORDED_AT_MS)
    with (
        broker_at(tmp_path / "whole", clock) as whole_address,
        broker_at(tmp_path / "empty", clock) as address,
        ExitStack() as stack,
    ):
        cluster, whole = Cluster(address, clock, tmp_path, stack), Client(f"{whole_address}/{namespace}")
        stack.enter_context(whole)
        report = cluster.recover(namespace, "--restart")
        target = cluster.connect(namespace)

        assert report["waiting"] > 0 < report["finished"]
        assert all("workflow had ended" in text or "child" in text for text in report["left_out"].values())
        for listed in whole.call(messages.ListTasks(limit=1000, top_level=True)).tasks:
            has_expired = listed.state == COMPLETED and listed.result_ttl_ms
            if has_expired or ids.to_text(listed.task_id) in report["left_out"]:
                continue
            request = messages.GetTask(listed.task_id, with_payload=True)
            expected, found = whole.call(request), target.call(request)
            found.metadata.pop(RESTARTS, None)
            for field in ("task_type", "queue", "priority", "payload", "result", "metadata", "has_ended"):
                assert getattr(found, field) == getattr(expected, field), (listed.task_id, field)
    assert Admin().run("verify", str(tmp_path / "backup")).exit_code == 0
