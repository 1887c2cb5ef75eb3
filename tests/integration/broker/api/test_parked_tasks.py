"""Operators find parked tasks and replay waiting ones, over REST, gRPC, tq-admin and the client."""

import uuid
from types import SimpleNamespace

import grpc
import httpx
import pytest

from tests.support.json_schemas import conforming
from tests.support.parking import TRACEBACK, exhaust, park, suspend
from tq import BadRequest, Client
from tq.app.sending.handle import Handle
from tq.json_views.tasks import CHANGED, TASK_PAGE
from tq.messages import ListTasks, RetryMany
from tq.messages.workflows import SIGNAL, SLEEP
from tq.model import ids
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub

HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def stub(addresses):
    with grpc.insecure_channel(addresses["grpc"]) as channel:
        yield TaskQueueStub(channel)


@pytest.fixture
def client(addresses, http):
    with Client(addresses["tcp"]) as found:
        yield found
    http.post("/tasks/bulk/cancel", json={"filter": {}})


@pytest.fixture
def name():
    return f"type-{uuid.uuid4()}"


def test_every_api_lists_and_counts_parked_tasks(addresses, http, stub, admin, client, name):
    expected = park(addresses["tcp"], name, ["a", "b"])[::-1]
    client.submit_task(name, b"", delay=3600)

    page = conforming(TASK_PAGE, http.get("/tasks", params={"parked": True}).json())
    assert ([each["task_id"] for each in page["tasks"]], page["total"]) == (expected, 2)
    assert [each.task_id for each in stub.ListTasks(pb.ListTasksRequest(parked=True)).tasks] == expected
    assert [each["task_id"] for each in admin.document("list", "--parked")["tasks"]] == expected
    assert [each.is_parked for each in client.list_tasks(task_type=name).tasks] == [False, True, True]
    assert client.stats().parked_count == http.get("/stats").json()["parked_count"] == 2
    assert stub.GetStats(pb.GetStatsRequest()).parked_count == 2


@pytest.mark.parametrize("oldest_first", [False, True])
def test_the_list_is_filtered_and_paged(addresses, client, name, oldest_first):
    tasks = [park(addresses["tcp"], name + "ab"[number % 2], ["why"])[0] for number in range(5)]
    request, found = ListTasks(limit=2, oldest_first=oldest_first, parked=True), []
    for _ in range(3):
        page = client.call(request)
        found += [ids.to_text(each.task_id) for each in page.tasks]
        request = request._replace(cursor=page.next_cursor)

    assert (found, page.next_cursor) == (tasks if oldest_first else tasks[::-1], 0)
    assert client.list_tasks(parked=True, task_type=name + "b").total == 2
    assert client.list_tasks(parked=True, queue="other").total == 0
    assert client.list_tasks(parked=True, status="pending").total == 0


def test_a_parked_task_shows_its_error_and_a_waiter_learns_why(addresses, admin, client, name):
    (task,) = park(addresses["tcp"], name, ["step 'quote': TypeError"])

    info = client.get_task(task)
    assert (info.error, info.retry_count, len(info.attempts)) == (TRACEBACK, 0, 1)
    assert "shop.py" in admin.run("status", task).out
    with pytest.raises(TimeoutError, match=r"is parked: step 'quote': TypeError \(release v2\).*rolled back"):
        client.wait_for_result(task, 0.01)


def test_the_admin_groups_them_by_cause(addresses, admin, client, name):
    park(addresses["tcp"], name, ["step 'quote': TypeError", "step 'mail 1' is new", "step 'mail 22' is new"])

    shown = admin.run("list", "--parked").out

    assert "cause 1, 2 tasks: step 'mail 22' is new (release v2)" in shown
    assert "cause 2, 1 task: step 'quote': TypeError (release v2)" in shown


@pytest.mark.parametrize("api", ["client", "rest", "admin"])
def test_a_replay_by_type_starts_only_waiting_durable_tasks(addresses, http, admin, client, name, api):
    waiting = [suspend(addresses["tcp"], name, SIGNAL), suspend(addresses["tcp"], name, SLEEP, HOUR_MS)]
    others = [client.submit_task(name, b"", delay=3600), suspend(addresses["tcp"], f"other {name}", SIGNAL)]
    others.append(client.submit_task(name, b"", dependencies=others[:1]))
    sleep = http.get(f"/tasks/{waiting[1]}/steps").json()

    if api == "client":
        done = client.replay_tasks(task_type=name)
    elif api == "rest":
        body = {"filter": {"task_type": name}}
        done = conforming(CHANGED, http.post("/tasks/bulk/replay", json=body).json())["done"]
    else:
        done = admin.document("run-now", "--type", name)["done"]

    statuses = [client.get_task(each).status for each in (*waiting, *others)]
    assert (done, statuses) == (2, ["pending", "pending", "scheduled", "blocked", "blocked"])
    assert http.get(f"/tasks/{waiting[1]}/steps").json() == sleep


def test_one_task_is_replayed_by_its_id(addresses, admin, client, name):
    first, second = (suspend(addresses["tcp"], name, SIGNAL) for _ in range(2))
    delayed = client.submit_task(name, b"", delay=3600)

    assert client.replay_tasks(task_ids=[]) == client.replay_tasks(task_ids=[delayed]) == 0
    assert client.run_now(first) == "pending"
    assert admin.document("run-now", second, "--replay") == {"done": 1}
    assert "only a task that is parked, or waits" in admin.run("run-now", delayed, "--replay").errors
    assert "give either an ID" in admin.run("run-now").errors


def test_the_metric_counts_them_by_type(addresses, client, name):
    (task, _) = park(addresses["tcp"], name, ["a", "b"])
    client.cancel_task(task)

    assert (
        f'tq_parked_tasks{{task_type="{name}"}} 1.0' in httpx.get(f"http://{addresses['rest']}/metrics").text
    )


def test_every_api_passes_on_the_step_to_retry_from(addresses, http, stub, admin, client, name):
    (task,) = park(addresses["tcp"], name, ["why"])
    refusal = "has no saved step 'quote'"

    assert refusal in http.post(f"/tasks/{task}/retry", json={"from_step": "quote"}).text
    assert refusal in admin.run("retry", task, "--from-step", "quote").errors
    with pytest.raises(grpc.RpcError, match=refusal):
        stub.RetryTask(pb.RetryTaskRequest(task_id=task, from_step="quote"))
    with pytest.raises(BadRequest, match=refusal):
        Handle(SimpleNamespace(client=client), task).retry(from_step="quote")


def test_tasks_that_wait_for_a_retry_are_counted_apart(addresses, http, stub, admin, client, name):
    exhaust(addresses["tcp"], name, 2)
    park(addresses["tcp"], name, ["why"])

    assert (client.stats().parked_count, client.stats().exhausted_count) == (1, 2)
    assert http.get("/stats").json()["exhausted_count"] == stub.GetStats(pb.GetStatsRequest()).exhausted_count
    metrics = httpx.get(f"http://{addresses['rest']}/metrics").text
    assert f'tq_parked_tasks{{task_type="{name}"}} 1.0' in metrics
    assert f'tq_exhausted_tasks{{task_type="{name}"}} 2.0' in metrics
    assert client.call(ListTasks(parked=True)).total == 3
    assert admin.run("list", "--parked").out.count("tq-admin retry --parked") == 1


@pytest.mark.parametrize("api", ["pages", "rest", "admin"])
def test_every_api_retries_the_tasks_that_wait_for_it(addresses, http, admin, client, name, api):
    retried = exhaust(addresses["tcp"], name, 3)
    others = [*exhaust(addresses["tcp"], name + "b"), *park(addresses["tcp"], name + "c", ["why"])]

    if api == "pages":
        first = client.call(request := RetryMany(task_type=name, limit=2, parked=True))
        done = first.done + client.call(request._replace(cursor=first.next_cursor)).done
    elif api == "rest":
        done = http.post("/tasks/bulk/retry", json={"filter": {"task_type": name}, "parked": True}).json()[
            "done"
        ]
    else:
        done = admin.document("retry", "--parked", "--type", name)["done"]

    assert (done, {client.get_task(each).status for each in retried}) == (3, {"pending"})
    assert all(client.get_task(each).is_parked for each in others)
    kinds = [each["kind"] for each in http.get(f"/tasks/{retried[0]}/timeline").json()["events"]]
    assert kinds[-3:] == ["blocked", "retried", "queued"]


def test_a_retry_says_why_it_leaves_tasks_that_wait_for_other_code(addresses, admin, name):
    park(addresses["tcp"], name, ["why"])
    exhaust(addresses["tcp"], name + "b")

    assert "no parked task waits for a retry" in admin.run("retry", "--parked", "--type", name).errors
    assert "no parked task" not in admin.run("retry", "--parked", "--type", name + "b").errors


def test_a_retry_of_parked_tasks_is_checked(admin, client):
    assert "ID or filters" in admin.run("retry").errors
    assert "an ID" in admin.run("retry", "--parked", "--from-step", "charge").errors
    with pytest.raises(BadRequest, match="fingerprint: this operation does not apply"):
        client.call(RetryMany(fingerprint="00ff", parked=True))


def test_every_api_cancels_without_compensation(addresses, http, stub, admin, client, name):
    tasks = exhaust(addresses["tcp"], name, 6)

    client.cancel_task(tasks[0], compensate=False)
    http.delete(f"/tasks/{tasks[1]}", params={"compensate": "false"})
    http.post("/tasks/bulk/cancel", json={"task_ids": [tasks[2]], "compensate": False})
    stub.CancelTask(pb.CancelTaskRequest(task_id=tasks[3], compensate=False))
    admin.document("cancel", tasks[4], "--no-compensate")
    stub.CancelTask(pb.CancelTaskRequest(task_id=tasks[5]))

    reasons = [client.get_task(each).state_reason for each in tasks]
    assert reasons == ["cancelled while it waited, without compensation"] * 5 + ["cancelled while it waited"]
