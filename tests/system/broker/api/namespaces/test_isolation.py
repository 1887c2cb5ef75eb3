"""Namespaces with the same ids and names neither show nor change each other, over any API.

The `own` fixture checks after each test that `default` and `shop` are unchanged.
"""

import json
import re
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families
from websockets.exceptions import ConnectionClosed

from lab.processes import wait_until
from tests.support.samples import (
    CHANGES,
    OURS,
    PENDING_TASKS,
    REFUSES,
    RUNNING,
    SAMPLES,
    SHOWS,
    SUCCEEDS,
    TASK,
    TASK_ID,
    Http,
    Rpc,
    registration,
)
from tests.support.waiting import DEADLINE_S
from tests.system.broker.api.namespaces.callers import Grpc, Refused
from tests.system.broker.api.namespaces.tenant import THEIRS
from tq import messages as m
from tq.model.ids import new_id, to_text
from tq.model.task import TaskSpec
from tq.proto import stackduck_dead_letters_pb2 as dead
from tq.proto import stackduck_pb2 as duck
from tq.proto import taskqueue_pb2 as pb
from tq.protocol.operations import OPERATIONS, Route, Scope

APIS = ("tcp", "rest", "grpc")
SUBMIT = SAMPLES[m.Submit].for_tenant(None)
UPDATES = Rpc("StreamTaskUpdates", pb.StreamTaskUpdatesRequest(task_id=TASK))
WORK = Rpc("Work", pb.WorkRequest(request_id=1))
CONSUME = Rpc("ConsumeJobs", duck.ConsumeJobsRequest(worker_id="w", job_types=["duck"]))


def offered(*scopes):
    return [
        pytest.param(request, api, id=f"{request.__name__}-{api}")
        for request, operation in OPERATIONS.items()
        for api in APIS
        if operation.scope in scopes and (api == "tcp" or getattr(SAMPLES[request], api))
    ]


def send(cluster, api, key, namespace, case):
    """Call the follower. Over TCP it redirects most requests to the leader."""
    if api != "tcp":
        return getattr(cluster, api).ask(key, namespace, getattr(case, api))
    try:
        with closing(cluster.tcp(cluster.follower, key, namespace)) as follower:
            return follower.ask(case.tcp)
    except Refused as error:
        if not str(error).startswith("NOT_LEADER"):
            raise
    with closing(cluster.tcp(cluster.leader, key, namespace)) as leader:
        return leader.ask(case.tcp)


def answer_on(stream):
    while not (answers := stream.read().answers):
        continue
    assert not answers[0].HasField("error")
    return answers[0]


def prepare(cluster, own, api, case, stack):
    """Return a function that makes the call, on a connection that has the session if it needs one."""
    if api == "grpc" and case.grpc.method == "Work":
        register = registration()
        register.holds.add(task_id=to_text(RUNNING), token=own.token)
        opening = Rpc("Work", pb.WorkRequest(request_id=1, register=register))
        stream = stack.enter_context(closing(cluster.grpc.open("any", own.name, opening)))
        answer_on(stream)
        return lambda: stream.write(case.grpc.message) or answer_on(stream)
    operation = OPERATIONS[type(case.tcp)]
    is_bound_to_connection = operation.route is not Route.LOCAL and not SAMPLES[type(case.tcp)].rest
    if api == "tcp" and is_bound_to_connection:
        return lambda: own.worker.ask(case.tcp)
    return lambda: send(cluster, api, "any", own.name, case)


def text_of(reply):
    encoded = reply.get("data_base64", "") if isinstance(reply, dict) else ""
    return repr((reply, b64decode(encoded)))


def fields_of(reply):
    if isinstance(reply, dict):
        return reply
    return (
        reply._asdict() if isinstance(reply, tuple) else {it.name: value for it, value in reply.ListFields()}
    )


@pytest.mark.parametrize(("request_type", "api"), offered(Scope.NAMESPACE, Scope.DIRECTORY))
def test_operation_acts_on_the_callers_namespace_alone(cluster, own, request_type, api):
    case, evidence = SAMPLES[request_type].for_tenant(own), SAMPLES[request_type].evidence
    assert evidence is not None, "give its row in tests/support/samples.py `evidence`"
    with ExitStack() as stack:
        call = prepare(cluster, own, api, case, stack)
        if evidence is REFUSES:
            with pytest.raises(Refused, match="worker w "):
                call()
            return
        before = own.state() if evidence is CHANGES else None

        reply = call()

        assert THEIRS not in text_of(reply)
        if evidence is SHOWS:
            assert OURS in text_of(reply)
        elif evidence is CHANGES:
            assert own.state() != before
        elif evidence is not SUCCEEDS:
            assert evidence(fields_of(reply))


@pytest.mark.parametrize(("request_type", "api"), offered(Scope.CLUSTER, Scope.DIRECTORY))
def test_bound_key_cannot_act_beyond_its_namespace(cluster, request_type, api):
    with pytest.raises(Refused, match="PERMISSION_DENIED.*reaches only the namespace 'shop'"):
        send(cluster, api, "shop", "", SAMPLES[request_type].forms)


@pytest.mark.parametrize(("key", "name"), [("shop", "shop"), ("plain", "default")])
def test_key_selects_and_lists_only_its_own_namespace(cluster, own, key, name):
    listed = cluster.rest.ask(key, "", SAMPLES[m.ListNamespaces].rest)["namespaces"]
    assert [each["name"] for each in listed] == [name]
    assert cluster.rest.ask(key, "", Http("GET", "/me"))["namespace"] == name


# ---------------------------------------------------------------- errors


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(
    ("key", "named", "error"),
    [
        ("any", "typo", "NAMESPACE_NOT_FOUND: the namespace 'typo' does not exist"),
        ("orphan", "", "NAMESPACE_NOT_FOUND: the namespace 'never-created' does not exist"),
        ("shop", "default", "PERMISSION_DENIED: .* only the namespace 'shop', not 'default'"),
        ("shop", "typo", "PERMISSION_DENIED: .* only the namespace 'shop', not 'typo'"),
        ("plain", "shop", "PERMISSION_DENIED: .* only the namespace 'default', not 'shop'"),
        ("any", "Shop", "BAD_REQUEST: .*'Shop' is not a valid namespace name"),
    ],
)
def test_wrong_namespace_is_named_and_nothing_is_written(cluster, api, key, named, error):
    before = cluster.admin.ask(m.ListNamespaces())
    with pytest.raises(Refused, match=error):
        send(cluster, api, key, named, SUBMIT)
    if api == "rest":
        with pytest.raises(Refused, match=error):
            cluster.rest.events(key, named)
        for path in ("/metrics", "/health"):
            with pytest.raises(Refused, match=error):
                cluster.rest.send(key, named, Http("GET", path, prefix=""))
    if api == "grpc":
        for stream in (UPDATES, WORK, CONSUME):
            with pytest.raises(Refused, match=error):
                cluster.grpc.ask(key, named, stream)
    assert cluster.admin.ask(m.ListNamespaces()) == before


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(
    ("quota", "error"),
    [
        ({"max_waiting": PENDING_TASKS + 1}, "QUEUE_DEPTH_EXCEEDED: the namespace '{}' is full"),
        ({"submit_limit": 1, "submit_period_ms": 86_400_000}, "RATE_LIMIT_EXCEEDED: .*namespace '{}'"),
    ],
)
def test_full_quota_is_named_and_nothing_is_written(cluster, own, api, quota, error):
    cluster.admin.ask(m.UpdateNamespace(own.name, **quota))
    own.reader.ask(m.Submit((TaskSpec(new_id(), "t"),)))
    before = own.state()

    with pytest.raises(Refused, match=error.format(own.name)):
        send(cluster, api, "any", own.name, SUBMIT)

    assert own.state() == before


def test_streams_of_every_api_share_the_connection_quota(cluster):
    def opened():
        with suppress(Refused), cluster.rest.events("small", ""):
            return True

    cluster.admin.ask(m.CreateNamespace("small", m.NamespaceSettings(max_connections=1)))
    full = "'small' has reached its limit of 1 connections"
    with cluster.rest.events("small", ""):
        for stream in (UPDATES, WORK, CONSUME):
            with pytest.raises(Refused, match=full):
                cluster.grpc.ask("small", "", stream)
        with pytest.raises(Refused, match=full):
            cluster.rest.events("small", "")
        with pytest.raises(Refused, match=full):
            cluster.tcp(cluster.follower, "small", "")
        assert cluster.rest.ask("small", "", SAMPLES[m.ListWorkers].rest) == {"workers": []}
        assert scrape(cluster, "rest", "small")["tq_namespace_connections"] == {"small": 1}

    wait_until(
        lambda: not scrape(cluster, "rest", "small")["tq_namespace_connections"]["small"] or None,
        DEADLINE_S,
        what=lambda: "a free place",
    )
    with closing(cluster.grpc.open("small", "", WORK)) as work:
        answer_on(work)
        assert opened() is None
    wait_until(opened, DEADLINE_S, what=lambda: "a free place")


# ---------------------------------------------------------------- streams


def test_event_streams_carry_their_namespace_alone(cluster, own):
    task_id = new_id()
    query = f"types=task_update&task_ids={to_text(task_id)}"
    with (
        cluster.rest.events("any", own.name, query) as ours,
        cluster.rest.events("shop", "", query) as theirs,
        closing(cluster.tcp(cluster.leader, "shop", "")) as shop,
    ):
        # A leak would arrive before the event that each stream waits for.
        own.reader.ask(m.Submit((TaskSpec(task_id, OURS, queue="mail"),)))
        shop.ask(m.Submit((TaskSpec(task_id, THEIRS, queue="mail"),)))
        own.reader.ask(m.Cancel(task_id))
        shop.ask(m.Cancel(task_id))
        shop.ask(m.ForgetMany((task_id,)))

        for stream, marker in ((ours, OURS), (theirs, THEIRS)):
            events = [json.loads(stream.recv(DEADLINE_S)) for _ in range(2)]
            assert [(it["task_type"], it["status"]) for it in events] == [
                (marker, "pending"),
                (marker, "cancelled"),
            ]


def test_statistics_events_are_relayed_per_namespace(cluster, own):
    with (
        cluster.rest.events("any", own.name, "types=stats") as ours,
        cluster.rest.events("plain", "", "types=stats") as theirs,
    ):
        for stream, marker in ((ours, OURS), (theirs, THEIRS)):
            assert set(re.findall(f"{OURS}|{THEIRS}", stream.recv(DEADLINE_S))) == {marker}


def test_task_updates_follow_the_callers_task(cluster, own):
    with closing(cluster.grpc.open("any", own.name, UPDATES)) as stream:
        assert stream.read().task_type == OURS
        own.reader.ask(m.Cancel(TASK_ID))
        assert pb.TaskStatus.Name(stream.read().status).endswith("CANCELLED")


def test_stackduck_jobs_and_leases_stay_in_their_namespace(cluster, own):
    def ask(namespace, method, **fields):
        request = getattr(duck, f"{method}Request")(**fields)
        return cluster.grpc.ask("any", namespace, Rpc(method, request))

    first, second = (ask(own.name, "EnqueueJob", job_type="duck", payload="1").job_id for _ in range(2))
    with closing(cluster.fill(cluster.admin.ask(m.CreateNamespace("ducks")).name, THEIRS)):
        assert not ask("ducks", "DequeueJob", queue_name="duck").HasField("job")
        assert ask(own.name, "DequeueJob", queue_name="duck").job.id == first
        with closing(cluster.grpc.open("any", own.name, CONSUME)) as stream:
            assert stream.read().job.id == second
            for job_id in (first, second):
                assert not ask("ducks", "CompleteJob", job_id=job_id).success
                assert ask(own.name, "CompleteJob", job_id=job_id).success


def test_stackduck_dead_letters_stay_in_their_namespace(cluster, own):
    def ask(namespace, method, file=duck, **fields):
        return cluster.grpc.ask("any", namespace, Rpc(method, getattr(file, f"{method}Request")(**fields)))

    job_id = ask(own.name, "EnqueueJob", job_type="duck", payload="1", max_retries=1, delay=1).job_id
    for _ in range(2):
        wait_until(
            lambda: ask(own.name, "DequeueJob", queue_name="duck").job.id, DEADLINE_S, what=lambda: job_id
        )
        assert ask(own.name, "FailJob", job_id=job_id).success
    for namespace, count in (("default", 0), (own.name, 1)):
        assert len(ask(namespace, "PollDeadLetters", dead, job_types=["duck"]).dead_letters) == count
        assert ask(namespace, "MarkDeadLetterHandled", dead, job_id=job_id).existed == bool(count)


def test_deletion_ends_streams_and_waits(cluster, own):
    waits = [
        (cluster.rest, Http("GET", f"/tasks/{TASK}?wait=60")),
        (cluster.rest, Http("GET", f"/tasks/{TASK}?wait=60&consistency=local")),
        (cluster.grpc, Rpc("GetTaskStatus", pb.GetTaskStatusRequest(task_id=TASK, wait_seconds=120))),
    ]
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(len(waits)))
        polls = [pool.submit(api.ask, "any", own.name, call) for api, call in waits]
        socket = stack.enter_context(cluster.rest.events("any", own.name, "queues=none&types=task_update"))
        # A follower may first lose a session's tunnel, and then tells its worker to register again.
        leader = stack.enter_context(closing(Grpc(cluster.brokers.api_address(cluster.leader, "grpc"))))
        streams = [
            stack.enter_context(closing(node.open("any", own.name, call)))
            for node, call in ((cluster.grpc, UPDATES), (leader, WORK), (leader, CONSUME))
        ]
        assert [stream.headers["tq-namespace"] for stream in streams] == [own.name] * 3
        streams[0].read()
        answer_on(streams[1])

        cluster.admin.ask(m.DeleteNamespace(own.name))

        with pytest.raises(ConnectionClosed, match="4004.*the namespace was deleted"):
            socket.recv(DEADLINE_S)
        for stream in streams:
            with pytest.raises(Refused, match=f"NAMESPACE_NOT_FOUND.*'{own.name}'"):
                stream.read()
        for poll in polls:
            # A request that was still on its way to the leader is told to try again.
            with pytest.raises(Refused, match="NAMESPACE_NOT_FOUND|BROKER_UNAVAILABLE"):
                poll.result()


# ---------------------------------------------------------------- metrics and health


def scrape(cluster, port, key, prefix=""):
    """Return metric -> namespace -> value, of the last series of each."""
    url = f"http://{cluster.brokers.api_address(cluster.follower, port)}{prefix}/metrics"
    page = httpx.get(
        url, headers={"Authorization": f"Bearer {key}"}, trust_env=False, verify=False, timeout=DEADLINE_S
    )
    found = {}
    for family in text_string_to_metric_families(page.raise_for_status().text):
        assert family.name not in found
        found[family.name] = {each.labels.get("tq_namespace"): each.value for each in family.samples}
    return found


def await_follower(cluster, own):
    cluster.rest.ask("any", own.name, Http("GET", "/stats"))
    wait_until(
        lambda: scrape(cluster, "rest", "any")["tq_tasks_pending"][own.name] == PENDING_TASKS or None,
        DEADLINE_S,
        what=lambda: "the follower to apply the tasks",
    )


@pytest.mark.parametrize("port", ["rest", "metrics"])
def test_metrics_show_what_the_key_reaches(cluster, own, port):
    await_follower(cluster, own)
    everything, plain, bound = (scrape(cluster, port, key) for key in ("any", "plain", "shop"))

    assert {None, "shop", own.name} <= everything["tq_tasks_pending"].keys()
    assert everything["tq_quota_waiting_tasks"]["shop"] == 10_000
    assert everything["tq_namespace_waiting_tasks"][own.name] == PENDING_TASKS
    assert everything["tq_requests"].keys() == plain["tq_requests"].keys() == {None}
    assert {namespace for series in plain.values() for namespace in series} == {None}
    assert {namespace for series in bound.values() for namespace in series} == {None, "shop"}
    assert {name for name, series in bound.items() if None in series} == {"tq_raft_leader", "tq_build_info"}


def test_prefix_narrows_metrics_and_health(cluster, own):
    await_follower(cluster, own)
    assert scrape(cluster, "rest", "any", f"/ns/{own.name}")["tq_tasks_pending"] == {own.name: PENDING_TASKS}
    assert cluster.rest.ask("any", own.name, Http("GET", "/health"))["pending_tasks"] == PENDING_TASKS
    with pytest.raises(Refused, match="AUTHENTICATION_FAILED"):
        cluster.rest.ask("", own.name, Http("GET", "/health"))
