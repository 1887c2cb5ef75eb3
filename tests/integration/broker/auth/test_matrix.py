"""Every request on every API, with no key, an invalid key and each permission."""

from __future__ import annotations

from typing import get_args

import pytest

from tests.integration.broker.auth.api_clients import (
    APIS,
    Recorder,
    RequestType,
    server_parts,
)
from tests.integration.broker.auth.keyring import key, keyring
from tests.support.samples import SAMPLES
from tq.broker.auth.permissions import PERMISSION_OF, Permission, denial, principal
from tq.messages import (
    AddNode,
    AwaitStep,
    Backup,
    Cancel,
    CancelMany,
    Claim,
    CreateNamespace,
    DeclareSchedules,
    DeleteNamespace,
    DeleteSchedule,
    Deregister,
    DrainWorker,
    Emit,
    Extend,
    ForgetMany,
    GetCluster,
    GetHealth,
    GetSeries,
    GetStack,
    GetStats,
    GetTask,
    GetTimeline,
    GetTimings,
    GetWorkflow,
    GroupDeadLetters,
    Heartbeat,
    Import,
    KvDelete,
    KvGet,
    KvList,
    KvPut,
    KvUnwatch,
    KvWatch,
    ListFailures,
    ListLimits,
    ListNamespaces,
    ListQueues,
    ListReleases,
    ListSchedules,
    ListSteps,
    ListTasks,
    ListWorkers,
    LoadSteps,
    PauseQueue,
    PauseSchedule,
    Ping,
    Prefetch,
    Publish,
    Purge,
    ReadStream,
    Register,
    RemoveNode,
    ReopenLimit,
    ReportStack,
    Request,
    ResumeQueue,
    Retry,
    RetryMany,
    SaveStep,
    SearchTasks,
    SetCapacity,
    SetLimit,
    SetSchedule,
    Settle,
    Signal,
    Submit,
    SubmitWorkflow,
    Subscribe,
    TransferLeadership,
    TriggerSchedule,
    Unsubscribe,
    UpdateNamespace,
    UpdateTask,
    Watch,
)

REQUEST_TYPES: frozenset[RequestType] = frozenset(get_args(Request))

RULES: dict[str, frozenset[RequestType]] = {
    "submit_tasks": frozenset(
        {Submit, UpdateTask, Retry, RetryMany, SetSchedule, DeclareSchedules, TriggerSchedule}
        | {SubmitWorkflow, Signal}
    ),
    "read_tasks": frozenset(
        {
            GetTask,
            Watch,
            ListTasks,
            GetStats,
            ListWorkers,
            GetCluster,
            GetSeries,
            ListLimits,
            ListQueues,
            ListSchedules,
            GetWorkflow,
            ListSteps,
            ReadStream,
            GetTimeline,
            ListFailures,
            SearchTasks,
            GetTimings,
            ListReleases,
            GetStack,
            GroupDeadLetters,
            ListNamespaces,
        }
    ),
    "cancel_tasks": frozenset({Cancel, CancelMany, PauseSchedule, DeleteSchedule}),
    "work_tasks": frozenset(
        {Register, Heartbeat, SetCapacity, Prefetch, Claim, Settle, Extend, Deregister}
        | {SaveStep, AwaitStep, LoadSteps, Emit, ReportStack}
    ),
    "read_kv": frozenset({KvGet, KvList, KvWatch, KvUnwatch}),
    "write_kv": frozenset({KvPut, KvDelete}),
    "publish_topics": frozenset({Publish}),
    "subscribe_topics": frozenset({Subscribe, Unsubscribe}),
    "admin": frozenset(
        {
            Purge,
            PauseQueue,
            SetLimit,
            ReopenLimit,
            ResumeQueue,
            Backup,
            AddNode,
            RemoveNode,
            TransferLeadership,
            DrainWorker,
            ForgetMany,
            Import,
            CreateNamespace,
            UpdateNamespace,
            DeleteNamespace,
        }
    ),
    "": frozenset({Ping, GetHealth}),
}
"""Requests allowed by each permission ("" means any key). Deliberately independent of the broker's table."""

WITHOUT_A_KEY = {"rest": frozenset({Ping, GetHealth})}
"""Requests that an API serves without a valid key, for load balancers."""

NO_KEY, WRONG_KEY = None, "not-a-key"
HOLDERS: dict[str, str | None] = {
    "no key": NO_KEY,
    "a wrong key": WRONG_KEY,
    **{str(permission): f"token-of-{permission}" for permission in Permission},
}
CASES = [
    pytest.param(name, request_type, id=f"{name}-{request_type.__name__}")
    for name, api in APIS.items()
    for request_type in sorted(api.offers, key=lambda request_type: request_type.__name__)
]


def test_rules_match_the_brokers_permission_table() -> None:
    assert sum(len(allowed) for allowed in RULES.values()) == len(REQUEST_TYPES)
    assert {
        request_type: permission or None for permission, allowed in RULES.items() for request_type in allowed
    } == PERMISSION_OF


def test_every_request_has_a_sample() -> None:
    assert SAMPLES.keys() == REQUEST_TYPES


@pytest.mark.parametrize(("name", "request_type"), CASES)
async def test_request_requires_exactly_its_permission(name: str, request_type: RequestType) -> None:
    keys = [key(permission, f"token-of-{permission}", [permission]) for permission in Permission]
    recorder, found = Recorder(), dict[str, str]()
    async with APIS[name].open(server_parts(keyring(*keys), recorder)) as client:
        for holder, token in HOLDERS.items():
            recorder.seen.clear()
            code = await client.send(request_type, token)
            is_refused = code in ("AUTHENTICATION_FAILED", "PERMISSION_DENIED")
            assert not (is_refused and recorder.seen), f"{holder} was refused, and got through"
            found[holder] = code if is_refused else "passes"

    assert found == {holder: expected(name, request_type, holder) for holder in HOLDERS}


def expected(name: str, request_type: RequestType, holder: str) -> str:
    if holder in ("no key", "a wrong key"):
        return "passes" if request_type in WITHOUT_A_KEY.get(name, ()) else "AUTHENTICATION_FAILED"
    if request_type is DeclareSchedules and holder != "admin":
        return "PERMISSION_DENIED"  # it needs two permissions
    return "passes" if request_type in RULES[""] | RULES[holder] or holder == "admin" else "PERMISSION_DENIED"


def test_declaring_schedules_needs_a_key_that_submits_and_works() -> None:
    producer = principal("app", [Permission.SUBMIT_TASKS, Permission.READ_TASKS])
    assert DeclareSchedules not in producer.request_types
    assert "work_tasks" in denial(producer, DeclareSchedules).text
    assert DeclareSchedules in principal("w", [Permission.SUBMIT_TASKS, Permission.WORK_TASKS]).request_types
