"""For each operation, a call that hits something in a `Tenant`, and evidence that it hit the right one."""

from typing import Any, NamedTuple

from tests.support.samples import SAMPLES, TASK, TASK_ID, Http, Rpc
from tests.system.broker.api.namespaces.tenant import (
    DEAD,
    DONE,
    HOUR_MS,
    OURS,
    PENDING_TASKS,
    RUNNING,
    SESSION,
    SUBMITTED_TASKS,
)
from tq import messages as m
from tq.ids import new_id, to_text
from tq.limits import HEARTBEAT_MS_MAX
from tq.messages.workflows import SIGNAL
from tq.proto import schedules_pb2, workflows_pb2
from tq.proto import taskqueue_pb2 as pb
from tq.task import COMPLETED, EndedTask, TaskSpec

SHOWS, CHANGES, SUCCEEDS = "the reply shows its marker", "its state changes", "the call succeeds"
REFUSES = "the refusal names its worker"
NEW = new_id()


class Case(NamedTuple):
    """`evidence` is one of the constants above, or a predicate on the reply's fields."""

    evidence: Any
    tcp: m.Request
    rest: Http | None = None
    grpc: Rpc | None = None


def cases(namespace, token):
    """token: that of the namespace's running task."""
    rows = (*_samples(), *_tasks(), *_operations(), *_sessions(token), *_directory(namespace))
    return {type(case.tcp): case for case in rows}


def registration():
    """Takes over the tenant's session on a Work stream."""
    return pb.Register(session_id=to_text(SESSION), worker_id="w", queues=["default"], task_types=[OURS])


def _samples():
    shows = (m.GetTask, m.ListTasks, m.SearchTasks, m.GetTimings, m.GetStats, m.ListWorkers, m.ListQueues)
    shows += (m.ListFailures, m.GroupDeadLetters, m.ListLimits, m.ListSchedules, m.GetWorkflow, m.KvGet)
    shows += (m.KvList, m.Claim, m.ListReleases)
    changes = (m.Cancel, m.CancelMany, m.PauseQueue, m.SetLimit, m.ReopenLimit, m.DrainWorker, m.Unsubscribe)
    changes += (m.PauseSchedule, m.DeleteSchedule, m.KvDelete, m.SetCapacity, m.Deregister)
    evidence = {
        **dict.fromkeys(shows, SHOWS),
        **dict.fromkeys(changes, CHANGES),
        **dict.fromkeys((m.Ping, m.GetCluster, m.Prefetch, m.KvUnwatch, m.ListNamespaces), SUCCEEDS),
        m.GetHealth: lambda fields: fields["pending_tasks"] <= PENDING_TASKS,  # a follower may be behind
        m.GetSeries: lambda fields: sum(max(each or 0, 0) for each in fields["submitted"]) <= SUBMITTED_TASKS,
    }
    return [Case(found, *SAMPLES[request][:3]) for request, found in evidence.items()]


def _like_sample(evidence, request):
    """The sample's REST and gRPC forms will do."""
    return Case(evidence, request, *SAMPLES[type(request)][1:3])


def _tasks():
    dead, done, running = map(to_text, (DEAD, DONE, RUNNING))
    new = TaskSpec(NEW, OURS)
    return (
        _like_sample(CHANGES, m.Submit((new,))),
        _like_sample(CHANGES, m.SubmitWorkflow(NEW, (m.WorkflowNode(new),), 0, 1)),
        _like_sample(CHANGES, m.TriggerSchedule("s", NEW)),
        Case(
            SHOWS,
            m.Watch((DONE,)),
            Http("GET", f"/tasks/{done}?wait=30"),
            Rpc("GetTaskStatus", pb.GetTaskStatusRequest(task_id=done, wait_seconds=30)),
        ),
        Case(
            CHANGES,
            m.Retry(DEAD),
            Http("POST", f"/tasks/{dead}/retry"),
            Rpc("RetryTask", pb.RetryTaskRequest(task_id=dead)),
        ),
        Case(
            CHANGES,
            m.UpdateTask(TASK_ID, 1),
            Http("PATCH", f"/tasks/{TASK}", {"priority": 1}),
            Rpc("UpdateTask", pb.UpdateTaskRequest(task_id=TASK, priority=1)),
        ),
        Case(SHOWS, m.GetTimeline(RUNNING), Http("GET", f"/tasks/{running}/timeline")),
        Case(
            SHOWS,
            m.ListSteps(RUNNING),
            Http("GET", f"/tasks/{running}/steps"),
            Rpc("ListSteps", workflows_pb2.ListStepsRequest(task_id=running)),
        ),
        Case(
            CHANGES,
            m.Signal(RUNNING, "s", NEW),
            Http("POST", f"/tasks/{running}/signals", {"name": "s"}),
            Rpc("SendSignal", workflows_pb2.SendSignalRequest(task_id=running, name="s")),
        ),
        Case(
            REFUSES,
            m.GetStack(RUNNING),
            Http("GET", f"/tasks/{running}/stack"),
            Rpc("GetStack", pb.GetStackRequest(task_id=running)),
        ),
        Case(CHANGES, m.RetryMany((DEAD,)), Http("POST", "/tasks/bulk/retry", {"filter": {}})),
        Case(CHANGES, m.ForgetMany((DONE,)), Http("POST", "/tasks/bulk/delete", {"filter": {}})),
        Case(CHANGES, m.Import((EndedTask(NEW, OURS, COMPLETED),))),
        _like_sample(CHANGES, m.Purge(COMPLETED)),
    )


def _operations():
    schedule = m.ScheduleSpec("s", TaskSpec(NEW, "t"), every_ms=HOUR_MS)
    sent = schedules_pb2.SetScheduleRequest(name="s", task={"task_type": "t"}, every_seconds=3_600)
    return (
        Case(CHANGES, m.ResumeQueue("held"), Http("POST", "/queues/held/resume")),
        Case(CHANGES, m.SetSchedule(schedule), SAMPLES[m.SetSchedule].rest, Rpc("SetSchedule", sent)),
        Case(CHANGES, m.DeclareSchedules(SESSION, 1, (schedule._replace(name="declared"),))),
        Case(CHANGES, m.KvPut("k", "", f"{OURS} again".encode())),
        Case(SUCCEEDS, m.KvWatch(("new",))),
        Case(CHANGES, m.Subscribe(("new",))),
        Case(lambda fields: fields["receivers"] == 1, m.Publish("t", OURS.encode())),
    )


def _sessions(token):
    def work(**fields):
        return Rpc("Work", pb.WorkRequest(request_id=2, **fields))

    lease, step = {"task_id": to_text(RUNNING), "token": token}, m.StepRef(RUNNING, token, "new")
    register = m.Register(SESSION, "w", ("default",), (OURS,), 1, (), HEARTBEAT_MS_MAX)
    resized = registration()
    resized.capacity = 1
    return (
        Case(CHANGES, register, grpc=work(register=resized)),
        Case(CHANGES, m.Heartbeat(cpu_percent=50), grpc=work(heartbeat={"cpu_percent": 50})),
        Case(CHANGES, m.Settle((m.SettleItem(RUNNING, token),)), grpc=work(settlements=[lease])),
        Case(
            lambda fields: not any(fields.get("codes", ())) and not fields.get("lost"),
            m.Extend(((RUNNING, token, HOUR_MS),)),
            grpc=work(extensions=[lease | {"seconds": 3_600}]),
        ),
        Case(CHANGES, m.SaveStep(step)),
        Case(CHANGES, m.AwaitStep(step, SIGNAL)),
        Case(SUCCEEDS, m.ReportStack(RUNNING, token)),
        Case(SHOWS, m.LoadSteps(RUNNING, token)),
        Case(CHANGES, m.Emit(RUNNING, token, 1, (b"\x01",))),
        Case(SHOWS, m.ReadStream(RUNNING), Http("GET", f"/tasks/{to_text(RUNNING)}/emitted")),
    )


def _directory(name):
    return (
        Case(SUCCEEDS, m.CreateNamespace(name), Http("POST", "/namespaces", {"name": name})),
        Case(
            CHANGES,
            m.UpdateNamespace(name, max_waiting=5),
            Http("PATCH", f"/namespaces/{name}", {"max_waiting": 5}),
        ),
        Case(SUCCEEDS, m.DeleteNamespace(name), Http("DELETE", f"/namespaces/{name}?confirm={name}")),
    )
