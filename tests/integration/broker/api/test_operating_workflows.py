"""What an operator sees of workflows and does to them, over REST, gRPC, tq-admin and the client."""

import uuid

import grpc
import pytest

from tests.integration.broker.api.rest_workflows import finished, submit, task
from tests.support.json_schemas import conforming
from tests.support.waiting import wait_until
from tq import Client
from tq.broker.engine.queries import scan
from tq.json_views.stats import DEAD_LETTERS
from tq.json_views.tasks import CHANGED, TASK_PAGE
from tq.messages import ForgetMany
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub


@pytest.fixture(scope="module")
def stub(addresses):
    with grpc.insecure_channel(addresses["grpc"]) as channel:
        yield TaskQueueStub(channel)


@pytest.fixture(scope="module")
def client(addresses):
    with Client(addresses["tcp"]) as found:
        yield found


@pytest.fixture(autouse=True)
def _empty_broker(http, client):
    yield

    def is_empty():
        bulk(http, "cancel", filter={}, force=True)
        bulk(http, "delete", filter={})
        return not client.list_tasks(limit=1).total

    wait_until(is_empty)


def bulk(http, action, **body):
    return conforming(CHANGED, http.post(f"/tasks/bulk/{action}", json=body).json())


def bad_key():
    return f"bad-{uuid.uuid4()}"


def failing(key):
    return {"task": {**task("parse", [key])["task"], "max_retries": 0}}


def failed_run(http, bad_pages=1, **options):
    """Fail `group | total` inside a call."""
    keys = ["good", *(bad_key() for _ in range(bad_pages))]
    run = submit(http, task("ingest", {"keys": keys, **options}))
    assert finished(http, run)["status"] == "dead_letter"
    return run


def compensated_run(http):
    run = failed_run(http, is_reserved=True)
    wait_until(lambda: http.get(f"/tasks/{run}/steps").json()["steps"][0]["status"] == "done")
    return run


def groups(http, total):
    """Wait for the broker's cached groups to cover `total` root causes."""

    def current():
        found = conforming(DEAD_LETTERS, http.get("/dead-letters").json())
        return found if sum(group["count"] for group in found["groups"]) == found["total"] == total else None

    return wait_until(current)


def only_group(http, total=1):
    def current():
        found = groups(http, total)["groups"]
        return found[0] if http.get(f"/tasks/{found[0]['sample_task_id']}").is_success else None

    return wait_until(current)


def test_a_failed_member_is_one_dead_letter_to_an_operator(http, stub, admin, client):
    run = failed_run(http)
    group = only_group(http)
    assert (group["task_type"], group["run_id"], group["run_type"]) == ("parse", run, "ingest")
    assert group["error"].startswith("KeyError")
    assert groups(http, 1)["propagated"] == 3

    listed = {each.task_type: each for each in client.list_tasks(status="dead_letter").tasks}
    assert listed.keys() == {"parse", "tq.group", "tq.chain", "ingest"}
    cause = listed.pop("parse")
    assert (cause.cause_id, cause.run_id, listed["ingest"].run_id) == (None, run, None)
    assert {each.cause_id for each in listed.values()} == {cause.task_id}
    assert stub.GetTaskStatus(pb.GetTaskStatusRequest(task_id=run)).cause_id == cause.task_id

    stats = stub.GetStats(pb.GetStatsRequest())
    assert (stats.dead_letter_count, stats.propagated_count) == (4, 3)
    assert "dead letters: 1; not counting 3" in admin.run("dead-letters").out
    assert cause.task_id in admin.run("status", run).out.partition("root cause")[2].splitlines()[0]
    failures = http.get("/failures").json()["failures"]
    assert not [each for each in failures if each["task_type"].startswith("tq.")]


@pytest.mark.parametrize("selection", ["group", "everything"])
def test_one_retry_resumes_whole_runs_and_counts_each_root_cause(http, admin, selection):
    runs = [failed_run(http, bad_pages=3), failed_run(http)]
    group = only_group(http, 4)
    done = admin.run(
        "retry-all", "--yes", *(["--group", group["fingerprint"]] if selection == "group" else [])
    )
    assert (done.out.split(), done.errors) == (
        ["retried", "4", "skipped", "0"],
        "tq-admin: found 4 dead letters. This reaches 2 workflows: up to 8 of their tasks run.\n",
    )
    assert [finished(http, run)["result_decoded"]["value"] for run in runs] == [4, 2]
    assert http.get("/stats").json()["propagated_count"] == 0


def test_the_count_of_a_large_workflow_says_what_it_leaves_out(http, admin, monkeypatch):
    monkeypatch.setattr("tq.admin.bulk.MEASURED_TASKS_MAX", 2)
    failed_run(http)

    assert "leaves out the children" in admin.run("retry-all", "--yes").errors


def test_retrying_every_level_of_a_run_skips_none(http):
    run = failed_run(http)
    assert bulk(http, "retry", filter={"status": "dead_letter"}) == {
        "done": 4,
        "skipped": 0,
        "next_cursor": None,
    }
    assert finished(http, run)["status"] == "completed"


@pytest.mark.parametrize("api", ["rest", "tcp"])
def test_deleting_a_group_skips_the_members_of_runs(http, client, api):
    run = submit(http, {"chain": [task("add", [1, 2]), failing(bad_key()) | {"input": "none"}]})
    plain = submit(http, failing(bad_key()))
    assert finished(http, run)["status"] == finished(http, plain)["status"] == "dead_letter"
    fingerprint = only_group(http, 2)["fingerprint"]

    if api == "rest":
        done = bulk(http, "delete", filter={"fingerprint": fingerprint})
    else:
        done = client.call(ForgetMany(fingerprint=fingerprint))._asdict()

    assert (done["done"], done["skipped"]) == (1, 1)
    assert f"part of run {run}" in done["reason"]
    assert http.get(f"/tasks/{plain}").status_code == 404
    assert client.list_tasks().total == 3


def test_deleting_a_group_by_root_causes_deletes_its_failed_runs(http, client):
    failed_run(http, bad_pages=2)
    group = only_group(http, 2)
    done = bulk(http, "delete", filter={"fingerprint": group["fingerprint"]}, root_causes=True)
    assert (done["done"], done["skipped"]) == (2, 0)
    wait_until(lambda: not client.list_tasks().total)


def test_a_member_named_by_id_takes_its_run_along_only_on_request(http):
    run = failed_run(http)
    cause = finished(http, run)["cause_id"]
    assert f"part of run {run}" in bulk(http, "delete", task_ids=[cause])["reason"]
    assert bulk(http, "delete", task_ids=[cause], root_causes=True)["done"] == 1
    assert http.get(f"/tasks/{run}").status_code == 404


def test_the_root_cause_of_an_unfinished_run_is_kept_with_a_reason(http):
    run = submit(http, {"group": [failing(bad_key()), task("add", [1], queue="idle")]})
    done = bulk(http, "delete", filter={"fingerprint": only_group(http)["fingerprint"]}, root_causes=True)
    assert (done["done"], done["skipped"]) == (0, 1)
    assert f"run {run}, which is unfinished" in done["reason"]


RESTARTS = {
    "rest": lambda run, http, **_: http.post(
        f"/tasks/{run}/retry", json={"restart": True}
    ).raise_for_status(),
    "bulk": lambda run, http, **_: bulk(http, "retry", task_ids=[run], restart=True),
    "grpc": lambda run, stub, **_: stub.RetryTask(pb.RetryTaskRequest(task_id=run, restart=True)),
    "client": lambda run, client, **_: client.retry_task(run, restart=True),
    "admin": lambda run, admin, **_: admin.document("retry", run, "--restart"),
    "admin-all": lambda run, admin, **_: admin.document("retry-all", "--restart", "--yes"),
}


@pytest.mark.parametrize("api", RESTARTS)
def test_a_compensated_run_can_only_be_restarted(http, stub, admin, client, api):
    run = compensated_run(http)
    refused = bulk(http, "retry", filter={}, root_causes=True)
    assert refused["done"] == 0 and run in refused["reason"] and "restart" in refused["reason"]
    RESTARTS[api](run, http=http, stub=stub, admin=admin, client=client)
    assert finished(http, run)["status"] == "completed"
    assert "release  compensation  not needed" in admin.run("status", run).out


def test_restarting_every_level_of_a_run_skips_none(http):
    run = compensated_run(http)
    done = bulk(http, "retry", filter={"status": "dead_letter"}, restart=True)
    assert (done["done"], done["skipped"]) == (4, 0)
    assert finished(http, run)["status"] == "completed"


@pytest.mark.parametrize("body", [{"max_retries": 1_001}, {"task_id": "x"}])
def test_grpc_rejects_an_invalid_retry_and_names_the_field(stub, body):
    with pytest.raises(grpc.RpcError) as raised:
        stub.RetryTask(pb.RetryTaskRequest(**{"task_id": str(uuid.uuid4()), **body}))
    assert raised.value.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert next(iter(body)) in raised.value.details()


def waiting_for_approval(http, client):
    run = submit(http, task("approve"))
    wait_until(lambda: "waiting for the signal" in client.get_task(run).state_reason)
    return run


def test_every_api_lists_top_level_tasks_and_those_that_await_a_signal(http, stub, admin, client):
    failed, waiting = failed_run(http), waiting_for_approval(http, client)
    delayed = client.submit_task("add", b"[1]", delay=3600)
    for name, value, expected in (
        ("top_level", True, [delayed, waiting, failed]),
        ("awaited_signal", "approved", [waiting]),
        ("awaited_signal", "label", []),
        ("uncompensated", True, []),
    ):
        page = conforming(TASK_PAGE, http.get("/tasks", params={name: value}).json())
        assert ([each["task_id"] for each in page["tasks"]], page["total"]) == (expected, len(expected))
        assert [
            each.task_id for each in stub.ListTasks(pb.ListTasksRequest(**{name: value})).tasks
        ] == expected
        assert [each.task_id for each in client.list_tasks(**{name: value}).tasks] == expected
        flags = [f"--{name.replace('_', '-')}"] if value is True else ["--awaited-signal", value]
        assert [each["task_id"] for each in admin.document("list", *flags)["tasks"]] == expected

    client.signal(waiting, "approved", b"\xc3")
    assert not client.list_tasks(awaited_signal="approved").tasks


@pytest.mark.parametrize("order", ["newest", "oldest"])
def test_a_filtered_list_does_bounded_work_and_its_cursor_finds_each_task_once(
    http, admin, monkeypatch, order
):
    monkeypatch.setattr(scan, "INDEX_ROWS", 2)
    monkeypatch.setattr(scan, "ROWS_MAX", 4)
    runs = [submit(http, {"group": [task("add", queue="idle")] * size}) for size in (0, 9, 1, 1)]
    pages, query = [], {"top_level": True, "limit": 1, "order": order}
    while not pages or query["cursor"]:
        pages.append(http.get("/tasks", params=query).json())
        query["cursor"] = pages[-1]["next_cursor"]
    found = [each["task_id"] for page in pages for each in page["tasks"]]
    assert found == (runs if order == "oldest" else runs[::-1])
    assert all(page["total_is_partial"] for page in pages) and not all(page["tasks"] for page in pages)
    assert admin.run("list", "--top-level").out.endswith("4 of 4 tasks\n")


def test_a_filtered_list_refuses_what_it_cannot_honour(http):
    response = http.get("/tasks", params={"top_level": True, "offset": "10"})
    assert response.status_code == 400 and "offset: goes only with" in response.text


@pytest.mark.parametrize(("words", "ending"), [(50, "wording'"), (500, "…")])
def test_a_long_error_is_not_cut_without_an_ellipsis(http, words, ending):
    key = f"{bad_key()} {' '.join(['wording'] * words)}"
    run = submit(http, {"chain": [failing(key)]})
    chain = finished(http, run)
    member = finished(http, chain["cause_id"])
    assert member["state_reason"].endswith(ending)
    assert member["state_reason"].partition("the last time: ")[2] in chain["state_reason"]
    assert only_group(http)["error"].endswith("…")


@pytest.mark.parametrize(
    ("payload", "advice"),
    [
        ('{"x": 1,}', "is not JSON"),
        ("\n[1, 2", "is not JSON"),
        ("{'x': True}", "double quotes"),
        ("(1, 2)", "square brackets"),
        ("None", "write null"),
        ('{"x": 1}', ""),
        ("hello (a, b)", ""),
        ('"a","b"', ""),
    ],
)
def test_a_payload_that_looks_like_json_is_submitted_with_a_warning(admin, client, tmp_path, payload, advice):
    (tmp_path / "call.json").write_text(payload)
    for command in (
        ("submit", "--payload-file", str(tmp_path / "call.json")),
        ("schedules", "set", "lookalike", "--every", "1d", "--payload", payload),
    ):
        done = admin.run(*command, "--type", "t", "--queue", "idle")
        assert done.exit_code == 0 and advice in done.errors and ("JSON" in done.errors) == bool(advice)
    assert (
        client.get_task(client.list_tasks().tasks[0].task_id, with_payload=True).payload == payload.encode()
    )


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        ("False", "write false"),
        ("TRUE", "write true"),
        ("None", "write null"),
        ("'a'", "double quotes"),
        ("yes", ""),
    ],
)
def test_a_python_literal_is_signalled_as_text_with_a_warning(http, admin, value, advice):
    task_id = submit(http, task("add", queue="idle"))
    done = admin.run("signal", task_id, "approved", value)
    assert done.exit_code == 0 and advice in done.errors and ("JSON" in done.errors) == bool(advice)
    assert admin.document("status", task_id)["steps"][0]["value_decoded"]["value"] == value
