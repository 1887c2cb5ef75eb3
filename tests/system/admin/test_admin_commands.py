"""The commands of `tq-admin` against a real broker with a real worker."""

import re
from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest
import yaml

from lab.processes import TCP_ONLY, broker_address, start_worker
from tests.support.admin import Admin
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import wait_until
from tests.system.broker.replication.slow_tasks import VARIABLE
from tq import Client, RetryPolicy
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.model.ids import new_id, to_text


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """One broker and one worker for all the tests of this file; each test uses queues of its own."""
    directory = tmp_path_factory.mktemp("admin")
    with start_broker(directory, *TCP_ONLY) as broker:
        where = broker_address(broker)
        with start_worker(
            directory, where, "--concurrency", "2", "--queues", "default", "--heartbeat-interval", "1"
        ) as worker:
            worker.wait_for_event("ready")
            yield where


@pytest.fixture
def admin(address: str) -> Admin:
    return Admin(address)


# ---------------------------------------------------------------- tasks


def test_status_uses_the_rest_field_names(admin: Admin) -> None:
    submitted = admin.document(
        "submit", "--type", "t", "--payload", "hi", "--priority", "high", "--queue", "look"
    )

    assert set(submitted) == {"task_id", "status", "created_at"}
    task = admin.document("status", submitted["task_id"])
    assert (task["queue"], task["priority"], task["payload"], task["status"]) == (
        "look",
        200,
        "aGk=",
        "pending",
    )
    assert "look" in task["state_reason"]


def test_submit_waits_for_the_result(admin: Admin) -> None:
    done = admin.run("submit", "--type", "echo", "--payload", '{"a":1}', "--wait")
    assert done.exit_code == 0, done.errors
    assert '"a": 1' in done.out
    assert "waiting for task" in done.errors


def test_wait_exits_1_unless_the_task_completes(admin: Admin) -> None:
    done = admin.run("submit", "--type", "fail", "--payload", "no luck", "--max-retries", "0", "--wait")
    assert done.exit_code == 1
    assert "dead-lettered" in done.errors


def test_a_payload_comes_from_a_file_or_from_stdin(admin: Admin, tmp_path: Path) -> None:
    (tmp_path / "p").write_bytes(b"\x00\xff")
    by_file = admin.submit("--type", "t", "--queue", "files", "--payload-file", str(tmp_path / "p"))
    by_stdin = admin.document("submit", "--type", "t", "--queue", "files", "-", stdin=b"\x00\xfe")["task_id"]
    assert admin.document("status", by_file)["payload"] == "AP8="
    assert admin.document("status", str(by_stdin))["payload"] == "AP4="


def test_the_same_id_and_the_same_unique_key_are_the_same_task(admin: Admin) -> None:
    mine = to_text(new_id())
    assert admin.submit("--type", "t", "--queue", "same", "--task-id", mine) == mine
    again = admin.run("submit", "--type", "t", "--queue", "same", "--task-id", mine)
    assert again.exit_code == 0
    assert "already exists" in again.errors
    first = admin.submit("--type", "t", "--queue", "same", "--unique-key", "k")
    assert admin.submit("--type", "t", "--queue", "same", "--unique-key", "k") == first


def test_result_ttl_is_submitted_and_shown(admin: Admin) -> None:
    task_id = admin.submit("--type", "t", "--queue", "brief", "--result-ttl", "10m")

    assert admin.document("status", task_id)["result_ttl"] == 600


def test_a_task_can_be_scheduled_depend_be_cancelled_and_retried(admin: Admin) -> None:
    first = admin.submit("--type", "t", "--queue", "later", "--schedule-at", "+1h")
    second = admin.submit("--type", "t", "--queue", "later", "--depends-on", first)
    assert admin.document("status", first)["status"] == "scheduled"
    assert admin.document("status", second)["status"] == "blocked"

    assert admin.document("cancel", first) == {"task_id": first, "status": "cancelled"}
    refused = admin.run("cancel", first)
    assert (refused.exit_code, refused.out) == (1, "")
    assert "INVALID_STATUS" in refused.errors
    assert admin.document("retry", first, "--max-retries", "7")["status"] == "pending"
    assert admin.document("status", first)["max_retries"] == 7


def test_a_running_task_is_cancelled_with_force_only(admin: Admin) -> None:
    task_id = admin.submit("--type", "sleep", "--payload", "60")
    wait_until(
        lambda: admin.document("status", task_id)["status"] == "in_progress",
        what=lambda: "it does not start",
    )
    assert admin.run("cancel", task_id).exit_code == 1
    assert admin.run("cancel", task_id, "--force").exit_code == 0
    wait_until(
        lambda: admin.document("status", task_id)["status"] == "cancelled",
        what=lambda: "it goes on",
    )


def test_lists_are_filtered_and_paged(admin: Admin) -> None:
    ids = [admin.submit("--type", f"t{n}", "--queue", "paged") for n in range(3)]

    page = admin.document("list", "--queue", "paged", "--limit", "2")
    rest = admin.document("list", "--queue", "paged", "--limit", "2", "--cursor", page["next_cursor"])

    assert [task["task_id"] for task in page["tasks"] + rest["tasks"]] == ids[::-1]
    assert (page["total"], rest["next_cursor"]) == (3, None)
    assert admin.document("list", "--queue", "paged", "--offset", "2")["tasks"][0]["task_id"] == ids[0]
    assert len(admin.document("list", "--queue", "paged", "--task-type", "t1")["tasks"]) == 1
    assert admin.document("list", "--queue", "paged", "--status", "completed")["total"] == 0
    assert ids[0] in admin.run("list", "--queue", "paged").out


def test_purge_counts_confirms_and_deletes(admin: Admin) -> None:
    task_id = admin.submit("--type", "t", "--queue", "purged")
    command = ("purge", "--status", "pending", "--older-than", "0", "--queue", "purged")

    asked = admin.run(*command)
    assert asked.exit_code == 2
    assert "1 pending task" in asked.errors
    assert admin.document(*command, "--yes") == {"status": "pending", "purged": 1}
    assert admin.run("status", task_id).exit_code == 1
    assert admin.document(*command, "--yes")["purged"] == 0


def test_purge_keeps_recent_tasks(admin: Admin) -> None:
    admin.submit("--type", "t", "--queue", "young")
    command = ("purge", "--status", "pending", "--older-than", "7d", "--queue", "young", "--yes")
    assert admin.document(*command)["purged"] == 0
    assert "1: not old enough" in admin.run(*command).out


# ---------------------------------------------------------------- queues, workers and the cluster


def test_a_paused_queue_says_so_until_it_is_resumed(admin: Admin) -> None:
    admin.submit("--type", "t", "--queue", "mail")
    assert admin.document("pause", "mail", "--reason", "upgrade") == {"queue": "mail", "paused": True}

    (mail,) = [queue for queue in admin.document("stats")["queues"] if queue["queue"] == "mail"]
    assert (mail["paused"], mail["paused_reason"]) == (True, "upgrade")
    assert "paused: upgrade" in admin.run("stats").out

    assert admin.document("resume", "mail") == {"queue": "mail", "paused": False}
    assert "paused: upgrade" not in admin.run("stats").out


def test_stats_depths_workers_health_and_cluster_are_documents_and_tables(admin: Admin) -> None:
    assert admin.document("stats")["worker_count"] == 1
    assert set(admin.document("queue-depth")["queue_depth_by_priority"]) == {"high", "normal", "low"}
    assert admin.document("workers")["workers"][0]["worker_id"] == "worker"
    assert admin.document("health")["status"] == "healthy"
    assert admin.document("cluster-status")["members"][0]["role"] == "standalone"
    for command in ("stats", "queue-depth", "workers", "health", "cluster-status"):
        done = admin.run(command)
        assert done.exit_code == 0
        assert done.out
        assert done.errors == ""
        assert not any(line.endswith(" ") or "\x1b" in line for line in done.out.splitlines())


def test_a_drained_worker_finishes_its_tasks_and_exits(admin: Admin, address: str, tmp_path: Path) -> None:
    arguments = (
        "tests.system.broker.replication.slow_tasks:app",
        "--queues",
        "drained",
        "--concurrency",
        "1",
    )
    may_end = {VARIABLE: str(tmp_path)}
    with start_worker(tmp_path, address, *arguments, name="leaver", python_path=ROOT, env=may_end) as worker:
        worker.wait_for_event("ready")
        running = admin.submit("--type", "slow", "--queue", "drained")
        wait_until(
            lambda: admin.document("status", running)["status"] == "in_progress",
            what=lambda: "it runs",
        )
        waiting = admin.submit("--type", "slow", "--queue", "drained")

        drained = admin.document("drain-worker", "leaver")

        assert (drained["worker"], drained["status"], len(drained["sessions"])) == ("leaver", "draining", 1)
        worker.wait_for_event("draining")
        (tmp_path / "go").touch()
        assert worker.wait() == 0
    assert admin.document("status", running)["status"] == "completed"
    left = admin.document("status", waiting)
    assert (left["status"], left["counters"]["releases"]) == ("pending", 0)
    assert admin.run("drain-worker", "leaver").exit_code == 1


def test_yaml_is_the_same_document(admin: Admin) -> None:
    task_id = admin.submit("--type", "t", "--queue", "yaml")
    done = admin.run("--format", "yaml", "status", task_id)
    assert yaml.safe_load(done.out) == admin.document("status", task_id)


def test_a_rejected_request_exits_1(admin: Admin) -> None:
    done = admin.run("status", to_text(new_id()))
    assert (done.exit_code, done.out) == (1, "")
    assert "TASK_NOT_FOUND" in done.errors


def test_changing_a_cluster_of_one_is_refused(admin: Admin) -> None:
    for command in (("transfer-leadership",), ("add-node", "n", "h:1"), ("remove-node", "n")):
        done = admin.run(*command)
        assert done.exit_code == 1
        assert "not part of a cluster" in done.errors


def test_set_priority_and_run_now_change_only_waiting_tasks(admin: Admin) -> None:
    task_id = admin.submit("--type", "t", "--queue", "urgent", "--schedule-at", "+1h")
    assert admin.document("set-priority", task_id, "High") == {"task_id": task_id, "status": "scheduled"}
    assert admin.document("run-now", task_id) == {"task_id": task_id, "status": "pending"}
    assert admin.document("status", task_id)["priority"] == 200
    assert admin.run("set-priority", task_id, "256").exit_code == 2

    admin.document("cancel", task_id)
    for done in (admin.run("set-priority", task_id, "1"), admin.run("run-now", task_id)):
        assert done.exit_code == 1
        assert "INVALID_STATUS" in done.errors


def test_tables_say_retrying_where_json_says_failed(admin: Admin) -> None:
    with Client(admin.address) as client:
        task_id = client.submit_task("fail", b"", retry=RetryPolicy(base_ms=600_000, cap_ms=600_000))
    wait_until(lambda: admin.document("status", task_id)["status"] == "failed")
    assert re.search(f"{task_id} +fail +default +retrying", admin.run("list", "--status", "retrying").out)


def test_cluster_status_shows_the_cluster_version(admin: Admin) -> None:
    assert f"{SUPPORTED_VERSION} (max {SUPPORTED_VERSION})" in admin.run("cluster-status").out


@pytest.mark.parametrize("status", ["Pending", "InProgress", "running", "dead-lettered"])
def test_common_spellings_of_statuses_durations_and_addresses_work(admin: Admin, status: str) -> None:
    done = admin.run(
        "list", "--status", status, "--timeout", "1min", "--broker-addr", f"tq://{admin.address}"
    )
    assert done.exit_code == 0, done.errors


def test_submit_explains_the_options_that_are_easily_misread(admin: Admin) -> None:
    submit = ("submit", "--type", "t", "--queue", "notes")
    assert "--timeout-seconds" in admin.run(*submit, "--timeout", "900").errors
    assert admin.run(*submit, "--timeout", "900", "--timeout-seconds", "15min").errors == ""
    assert admin.run(*submit, TQ_TIMEOUT="900").errors == ""
    assert "2090-01-02T09:00:00" in admin.run(*submit, "--schedule-at", "2090-01-02 09:00").errors


@pytest.mark.parametrize("timeout", ["0", "-1", "nan", "inf", "999d", "soon"])
def test_an_invalid_task_timeout_is_a_usage_error(admin: Admin, timeout: str) -> None:
    assert admin.run("submit", "--type", "t", "--timeout-seconds", timeout).exit_code == 2


APP = """
from decimal import Decimal
from tq import App

app = App()

@app.task(queue="prices")
def double(price: Decimal) -> dict:
    return {"total": price * 2}
"""


def test_a_json_file_calls_an_app_task_and_values_are_readable(admin: Admin, tmp_path: Path) -> None:
    (tmp_path / "prices.py").write_text(APP)
    (tmp_path / "json").write_text('{"price": "1.25"}')
    (tmp_path / "msgpack").write_bytes(msgpack.packb([[], {"price": 21}]))
    submit = ("--type", "prices.double", "--queue", "prices", "--max-retries", "0", "--payload-file")
    with start_worker(tmp_path, admin.address, "prices:app", "--queues", "prices", python_path=tmp_path):
        assert '"total": "2.50"' in admin.run("submit", *submit, str(tmp_path / "json"), "--wait").out
    assert "price=21" in admin.run("status", admin.submit(*submit, str(tmp_path / "msgpack"))).out


# ---------------------------------------------------------------- investigation


def test_search_finds_arguments_and_resumes(admin: Admin) -> None:
    payloads = ['{"args": [904017], "kwargs": {}}', "other", "order 904017"]
    first, _, last = (
        admin.submit("--type", "shop.send_receipt", "--queue", "find", "--payload", one) for one in payloads
    )

    page = admin.document("search", "904017", "--type", "receipt", "--since", "1h", "--limit", "1")
    rest = admin.run("search", "--argument", "904017", "--cursor", page["next_cursor"]).out

    assert [task["task_id"] for task in page["tasks"]] == [last]
    assert first in rest and last not in rest and "the search is complete" in rest
    assert admin.document("search", "904017", "--until", "2001-01-01T08:00")["tasks"] == []
    assert "order 904017" in admin.run("list", "--queue", "find").out
    with Client(admin.address) as client:
        found = client.search_tasks(argument="904017", status="pending", since="2001-01-01T00:00Z")
    assert [task.arguments for task in found.tasks] == ["order 904017", "904017"]


@pytest.mark.parametrize(("arguments", "cause"), [(["--since", "soon"], "neither"), (["x" * 256], "text")])
def test_search_names_an_invalid_filter(admin: Admin, arguments: list[str], cause: str) -> None:
    done = admin.run("search", *arguments)
    assert (done.exit_code, cause in done.errors) == (2, True)


def test_a_failure_is_timed_grouped_and_retried(admin: Admin) -> None:
    admin.run("submit", "--type", "fail", "--payload", "out of paper", "--max-retries", "0", "--wait")

    (group,) = (one for one in admin.document("dead-letters")["groups"] if "out of paper" in one["error"])
    (timings,) = (one for one in admin.document("timings")["task_types"] if one["task_type"] == "fail")

    assert re.fullmatch(r"\w+\.py:\d+ in \w+", group["location"])
    assert group["location"] in admin.run("dead-letters", "--type", "fail").out
    assert timings["error_rate"] == 1 and "100.0%" in admin.run("timings").out
    assert admin.document("list", "--group", group["fingerprint"])["total"] == 1
    assert admin.run("retry-all", "--group", group["fingerprint"]).exit_code == 2
    assert admin.document("retry-all", "--group", group["fingerprint"], "--yes") == {"done": 1, "skipped": 0}
