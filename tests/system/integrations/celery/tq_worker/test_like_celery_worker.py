"""One scenario under `celery worker` and under `tq-worker`. Applications and monitors must see the same."""

import json
import re
import time
from collections import Counter, defaultdict
from contextlib import suppress
from types import SimpleNamespace

import psutil
import pytest
from celery.worker.control import Panel

from tests.support.waiting import DEADLINE_S, wait_until

WHILE_RUNNING = ("active", "reserved", "scheduled", "query_task", "running_names")
SAME = {
    "ping": {},
    "registered": {},
    "active_queues": {},
    "report": {},
    "heartbeat": {},
    "enable_events": {},
    "rate_limit": {"task_name": "fail", "rate_limit": "1000/s"},
    "time_limit": {"task_name": "fail", "hard": 600, "soft": 500},
    "revoke_by_stamped_headers": {"headers": {"batch": "old"}},
    "no_such_command": {},
}
SAME_SHAPE = {
    "clock": {},
    "conf": {},
    "stats": {},
    "hello": {"from_node": "other"},
    "memdump": {},
    "memsample": {},
}
REFUSED = (
    "add_consumer",
    "autoscale",
    "cancel_consumer",
    "election",
    "pool_grow",
    "pool_restart",
    "pool_shrink",
)
VARYING_FIELDS = ("timestamp", "clock", "local_received", "runtime", "loadavg", "traceback", "eta", "expires")


def observe(probe, queue, flag, *, has_children):
    """Return the replies, events and records of the scenario, with the worker's own names replaced."""
    replies, events = {}, []
    with probe.app.connection() as connection:
        receiver = probe.app.events.Receiver(connection, {"*": events.append})
        with receiver.consumer_context(wakeup=False) as (listening, _, _):

            def wait_for_event(kind, **fields):
                def has_arrived():
                    with suppress(TimeoutError):
                        listening.drain_events(timeout=0.05)
                    wanted = {"type": kind, "hostname": probe.node, **fields}.items()
                    return any(wanted <= event.items() for event in events)

                wait_until(has_arrived, what=f"{kind} {fields}")

            replies |= {name: probe.command(name, **arguments) for name, arguments in SAME.items()}
            replies["revoke"] = probe.command("revoke", task_id=f"{queue}-revoked")
            run_quick_tasks(probe, queue, wait_for_event)
            replies |= inspect_running_task(probe, queue, flag, wait_for_event, has_children)
            replies["revoked"] = sorted(probe.command("revoked"))
            replies |= {name: probe.command(name, **arguments) for name, arguments in SAME_SHAPE.items()}
            replies |= {name: probe.command(name) for name in REFUSED if probe.node.startswith("tq-")}
            replies["disable_events"] = probe.command("disable_events")
            probe.worker.terminate()
            wait_for_event("worker-offline")
    assert probe.worker.wait(DEADLINE_S) == 0
    events = [event for event in events if event["hostname"] == probe.node]
    assert {event["pid"] for event in events} == {probe.worker.pid} == {replies["stats"]["pid"]}
    clocks = [event["clock"] for event in events if event["type"].startswith("task-")]
    assert clocks == sorted(set(clocks))
    text = json.dumps({"replies": replies, "events": events, "records": probe.records()})
    text = text.replace(probe.node, "NODE").replace(queue, "QUEUE").replace(str(flag), "FLAG")
    return SimpleNamespace(**json.loads(re.sub(r'"pid": \d+', '"pid": 0', text)))


def run_quick_tasks(probe, queue, wait_for_event):
    stamped = {"stamped_headers": ["batch"], "batch": "old"}
    for label, name, args, options, last_event in [
        ("dropped", "echo", ["drop"], {}, None),
        ("ignored", "ignore", [], {}, "task-started"),
        ("echo", "echo", ["hello"], {}, "task-succeeded"),
        ("delayed", "echo", ["later"], {"countdown": 0.01}, "task-succeeded"),
        ("added", "echo", ["added"], {"queue": f"{queue}.added"}, "task-succeeded"),
        ("failed", "fail", [], {}, "task-failed"),
        ("retried", "retry_once", [], {}, "task-succeeded"),
        ("rejected", "reject", [], {}, "task-rejected"),
        ("unknown", "missing", [], {}, "task-failed"),
        ("expired", "pid", [], {"expires": 0.001, "countdown": 0.05}, "task-revoked"),
        ("revoked", "pid", [], {}, "task-revoked"),
        ("stamped", "pid", [], stamped, "task-revoked"),
    ]:
        probe.send(name, *args, task_id=f"{queue}-{label}", **options)
        if last_event:
            wait_for_event(last_event, uuid=f"{queue}-{label}")


def inspect_running_task(probe, queue, flag, wait_for_event, has_children):
    task_id, sent_s = f"{queue}-blocked", time.time()
    probe.send("block", str(flag), kwargs={"mode": {"x": [1]}}, task_id=task_id, argsrepr="(hidden,)")
    wait_until(flag.exists)
    wait_for_event("task-started", uuid=task_id)
    wait_for_event("worker-heartbeat", active=1, processed=9)
    replies = {
        name: probe.command(name, **({"ids": [task_id]} if "query" in name else {})) for name in WHILE_RUNNING
    }
    replies["safe"] = probe.command("active", safe=True)
    children = probe.command("stats")["pool"]["processes"]
    assert all(psutil.Process(pid).ppid() == probe.worker.pid for pid in children)
    for info in (*replies["active"], *replies["safe"], replies["query_task"][task_id][1]):
        assert sent_s - 1 <= info.pop("time_start") <= time.time()
        assert [info.pop("worker_pid")] == (children if has_children else [probe.worker.pid])
    replies["terminate"] = probe.command("terminate", signal="SIGTERM", task_id=task_id)
    wait_for_event("task-revoked", uuid=task_id)
    wait_until(lambda: probe.command("active") == probe.command("reserved") == [])
    return replies


def observe_worker(start_probe, directory, queue, *flags, is_stock=False):
    with start_probe(queue, *flags, is_stock=is_stock) as probe:
        return observe(probe, queue, directory / f"flag{len(queue)}", has_children="thread" not in flags)


@pytest.fixture(scope="module")
def stock(start_probe, tmp_path_factory):
    return observe_worker(start_probe, tmp_path_factory.mktemp("flags"), "like-stock", is_stock=True)


@pytest.fixture(scope="module", params=["process", "thread"])
def ours(start_probe, tmp_path_factory, request):
    kind = request.param
    seen = observe_worker(start_probe, tmp_path_factory.mktemp("flags"), f"like-{kind}", "--kind", kind)
    seen.kind = kind
    return seen


def test_the_scenario_sends_every_command(ours):
    names = {handler.__name__ for handler in Panel.data.values()}

    assert names - ours.replies.keys() == {"objgraph", "shutdown"}


def test_replies_are_the_same(stock, ours):
    names = stock.replies.keys() - SAME_SHAPE.keys() - {"report"}

    assert {name: ours.replies[name] for name in names} == {name: stock.replies[name] for name in names}
    assert ours.replies["active"][0]["kwargs"] == {"mode": {"x": [1]}}


def test_replies_about_the_process_have_the_same_shape(stock, ours):
    def shape(value):
        return {name: type(each) for name, each in value.items()} if isinstance(value, dict) else type(value)

    for name in (*SAME_SHAPE.keys() - {"conf"}, "report"):
        assert shape(ours.replies[name]) == shape(stock.replies[name]), name
    assert ours.replies["conf"].items() <= stock.replies["conf"].items()
    stats, expected = ours.replies["stats"], stock.replies["stats"]
    assert (stats["total"], stats["broker"]) == (expected["total"], expected["broker"] | {"heartbeat": None})
    assert shape(stats["rusage"]) == shape(expected["rusage"])
    assert stats["pool"].keys() == expected["pool"].keys()
    assert stats["pool"]["max-concurrency"] == 1


def test_a_command_that_needs_celerys_pool_or_consumer_is_an_error(ours):
    for name in REFUSED:
        assert ours.replies[name] == {"error": f"tq-worker does not support {name}"}


def test_each_task_has_the_same_events(stock, ours):
    def by_task(events):
        tasks = defaultdict(list)
        for event in events:
            if "uuid" in event:
                tasks[event["uuid"]].append(
                    event | {name: "varies" for name in VARYING_FIELDS if event.get(name)}
                )
        # Celery may receive a retry before it reports the attempt that sent it.
        tasks["QUEUE-retried"].sort(key=lambda event: event["type"])
        return tasks

    assert by_task(ours.events) == by_task(stock.events)


def test_worker_events_have_the_same_fields(stock, ours):
    def shapes(events):
        return {(event["type"], *sorted(event)) for event in events if event["type"].startswith("worker-")}

    def without_online(found):  # it may be sent before the monitor listens
        return {each for each in found if each[0] != "worker-online"}

    assert without_online(shapes(ours.events)) == without_online(shapes(stock.events))


def test_the_same_signals_are_sent_with_the_same_arguments(stock, ours):
    def signals(seen):
        return {
            (name, *arguments) for kind, name, *rest in seen.records if kind == "signal" for arguments in rest
        }

    def without(found, *names):
        return {each for each in found if each[0] not in names}

    expected = signals(stock)
    if ours.kind == "thread":
        expected = without(expected, "worker_before_create_process", "worker_process_init")

    # The only child that was ready has been terminated.
    assert without(signals(ours), "worker_process_shutdown") == without(expected, "worker_process_shutdown")


def test_tracers_steps_strategies_requests_and_log_handlers_see_the_same_calls(stock, ours):
    def is_compared(kind, name, *_):
        # Whether the terminated task still sends task_postrun depends on how it is stopped.
        return kind != "signal" or (name.startswith("task_") and name != "task_postrun")

    def calls(seen):
        return Counter(json.dumps(each) for each in seen.records if is_compared(*each))

    assert calls(ours) == calls(stock)
    assert {each[0] for each in ours.records} == {"signal", "traced", "step", "strategy", "request", "logged"}
