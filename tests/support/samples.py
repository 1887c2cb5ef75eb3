"""One row per request: the cases of the tests of frames, permissions, resources and namespaces.

The values are written by hand. Do not derive them from the operation table, which they check.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from tq import messages as m
from tq.errors import ScheduleNotFound, TqError
from tq.messages.workflows import SIGNAL
from tq.model.ids import new_id, to_text
from tq.model.limits import HEARTBEAT_MS_MAX
from tq.model.task import CANCELLED, COMPLETED, DEAD_LETTER, EndedTask, TaskSpec
from tq.proto import schedules_pb2, workflows_pb2
from tq.proto import taskqueue_pb2 as pb

TASK_ID = new_id()
TASK = to_text(TASK_ID)
REF = m.TaskRef(bytes(16), 3)
STATS = m.Stats(*[0] * 17, queues=())
NAMESPACE = m.NamespaceView("sample", m.NamespaceSettings(), 0, 0, 0, 0, 0)
SERIES = m.Series(60_000, 60_000, *[(-1,)] * 6, m.Latency(300_000))

# What a `Tenant` holds (`tests/system/broker/api/namespaces`). The counts are of a namespace marked OURS.
OURS = "our-data"
DEAD, DONE, RUNNING, SESSION, ASKED = (new_id() for _ in range(5))
PENDING_TASKS, SUBMITTED_TASKS = 3, 6
NEW = new_id()
HOUR_MS = 3_600_000
HOURLY = m.ScheduleSpec("s", TaskSpec(NEW, "t"), every_ms=HOUR_MS)

SHOWS, CHANGES, SUCCEEDS = "the reply shows its marker", "its state changes", "the call succeeds"
REFUSES = "the refusal names its worker"


class Http(NamedTuple):
    method: str
    path: str
    body: object = None
    prefix: str = "/api/v1"


class Rpc(NamedTuple):
    method: str
    message: Any


class Forms(NamedTuple):
    """One call, as each API takes it."""

    tcp: m.Request
    rest: Http | None = None
    grpc: Rpc | None = None


class Sample(NamedTuple):
    """A harmless request, and what the tests expect of its type.

    frame: its number and name. A released number is never reused.
    permission: the one that allows it, or None if any key does.
    rest, grpc: the same call on that API, if the API offers it.
    reply: what a scripted backend answers.
    in_engine: builds a request that takes effect, from the state of `Broker` in `test_declared_resources.py`.
    large: builds one with a large reply from the state in `test_declared_replies.py`, if `in_engine` cannot.
    evidence: shows that it acted on the caller's namespace. SHOWS, CHANGES, SUCCEEDS, REFUSES, or a predicate
        on the reply's fields. A request that acts on the whole cluster has none.
    in_tenant: builds the forms that hit something in a `Tenant`, for each API whose sample does not.
    """

    request: m.Request
    frame: tuple[int, str]
    permission: str | None
    rest: Http | None = None
    grpc: Rpc | None = None
    reply: m.Reply | TqError | None = None
    in_engine: Callable[[Any], m.Request] | None = None
    large: Callable[[Any], m.Request] | None = None
    evidence: str | Callable[[dict[str, Any]], bool] | None = None
    in_tenant: Callable[[Any], Forms] | None = None

    @property
    def forms(self) -> Forms:
        return Forms(self.request, self.rest, self.grpc)

    def for_engine(self, state: Any) -> m.Request:
        return self.in_engine(state) if self.in_engine else self.request

    def for_large_reply(self, state: Any) -> m.Request:
        return self.large(state) if self.large else self.for_engine(state)

    def for_tenant(self, tenant: Any) -> Forms:
        tcp, rest, grpc = self.in_tenant(tenant) if self.in_tenant else self.forms
        return Forms(tcp, rest or self.rest, grpc or self.grpc)


class Samples(dict[type[m.Request], Sample]):
    def __missing__(self, request: type[m.Request]) -> Sample:
        raise KeyError(f"add a row for {request.__name__} to tests/support/samples.py")


def work(request_id: int, **fields: Any) -> Rpc:
    return Rpc("Work", pb.WorkRequest(request_id=request_id, **fields))


def publish(
    task_id: bytes, token: int, value: bytes, name: str = "stage", number: int = 1
) -> m.PublishValues:
    return m.PublishValues(task_id, token, number, (m.NewValue(m.PublishedEntry(name, value[:16]), value),))


def registration(**fields: Any) -> pb.Register:
    """Takes over a tenant's session on a Work stream."""
    return pb.Register(
        session_id=to_text(SESSION), worker_id="w", queues=["default"], task_types=[OURS], **fields
    )


# fmt: off
ROWS = (
    Sample(m.Submit((TaskSpec(TASK_ID, "t"),)), (1, "SUBMIT_TASK"), "submit_tasks",
        rest=Http("POST", "/tasks", {"task_type": "t"}),
        grpc=Rpc("SubmitTask", pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="t"))),
        reply=m.Submitted(1_700_000_000_000, bytes([3])),
        in_engine=lambda s: m.Submit((s.new,)),
        evidence=CHANGES, in_tenant=lambda t: Forms(m.Submit((TaskSpec(NEW, OURS),)))),
    Sample(m.GetTask(TASK_ID), (7, "QUERY_STATUS"), "read_tasks",
        rest=Http("GET", f"/tasks/{TASK}"), grpc=Rpc("GetTaskStatus", pb.GetTaskStatusRequest(task_id=TASK)),
        reply=REF,
        in_engine=lambda s: m.GetTask(s.waiting), large=lambda s: m.GetTask(s.completed), evidence=SHOWS),
    Sample(m.FindTask("key"), (88, "FIND_TASK"), "submit_tasks", reply=m.KeyHolder(),
        in_engine=lambda s: m.FindTask("key"), evidence=SUCCEEDS),
    Sample(m.Watch((TASK_ID,)), (25, "WATCH"), "read_tasks",
        rest=Http("WEBSOCKET", "/events"),
        grpc=Rpc("GetTaskStatus", pb.GetTaskStatusRequest(task_id=TASK, wait_seconds=1)), reply=m.Watching(),
        in_engine=lambda s: m.Watch((s.waiting,)), large=lambda s: m.Watch((s.completed,)),
        evidence=SHOWS, in_tenant=lambda t: Forms(
            m.Watch((DONE,)), Http("GET", f"/tasks/{to_text(DONE)}?wait=30"),
            Rpc("GetTaskStatus", pb.GetTaskStatusRequest(task_id=to_text(DONE), wait_seconds=30)))),
    Sample(m.Cancel(TASK_ID), (8, "CANCEL_TASK"), "cancel_tasks",
        rest=Http("DELETE", f"/tasks/{TASK}"), grpc=Rpc("CancelTask", pb.CancelTaskRequest(task_id=TASK)),
        reply=REF,
        in_engine=lambda s: m.Cancel(s.waiting), evidence=CHANGES),
    Sample(m.Retry(TASK_ID), (29, "RETRY_TASK"), "submit_tasks",
        rest=Http("POST", f"/tasks/{TASK}/retry"), grpc=Rpc("RetryTask", pb.RetryTaskRequest(task_id=TASK)),
        reply=REF,
        in_engine=lambda s: m.Retry(s.cancelled),
        evidence=CHANGES, in_tenant=lambda t: Forms(
            m.Retry(DEAD), Http("POST", f"/tasks/{to_text(DEAD)}/retry"),
            Rpc("RetryTask", pb.RetryTaskRequest(task_id=to_text(DEAD))))),
    Sample(m.UpdateTask(TASK_ID, run_now=True), (50, "UPDATE_TASK"), "submit_tasks",
        rest=Http("PATCH", f"/tasks/{TASK}", {"run_now": True}),
        grpc=Rpc("UpdateTask", pb.UpdateTaskRequest(task_id=TASK, run_now=True)), reply=REF,
        in_engine=lambda s: m.UpdateTask(s.waiting, priority=1),
        evidence=CHANGES, in_tenant=lambda t: Forms(
            m.UpdateTask(TASK_ID, 1), Http("PATCH", f"/tasks/{TASK}", {"priority": 1}),
            Rpc("UpdateTask", pb.UpdateTaskRequest(task_id=TASK, priority=1)))),
    Sample(m.ListTasks(), (9, "LIST_TASKS"), "read_tasks",
        rest=Http("GET", "/tasks"), grpc=Rpc("ListTasks", pb.ListTasksRequest()),
        reply=m.TaskPage((), 0, 100, 0, 0), evidence=SHOWS),
    Sample(m.Purge(state=6), (30, "PURGE"), "admin",
        rest=Http("POST", "/tasks/purge", {"status": "completed"}), reply=m.Purged(0, False),
        in_engine=lambda s: m.Purge(CANCELLED), evidence=CHANGES),
    Sample(m.PauseQueue("mail"), (31, "PAUSE_QUEUE"), "admin",
        rest=Http("POST", "/queues/mail/pause", {"reason": "test"}), reply=m.Done(),
        in_engine=lambda s: m.PauseQueue("default"), evidence=CHANGES),
    Sample(m.ResumeQueue("mail"), (32, "RESUME_QUEUE"), "admin",
        rest=Http("POST", "/queues/mail/resume"), reply=m.Done(),
        in_engine=lambda s: m.ResumeQueue("default"),
        evidence=CHANGES,
        in_tenant=lambda t: Forms(m.ResumeQueue("held"), Http("POST", "/queues/held/resume"))),
    Sample(m.ListLimits(), (66, "LIST_LIMITS"), "read_tasks",
        rest=Http("GET", "/limits"), grpc=Rpc("ListLimits", pb.ListLimitsRequest()),
        reply=m.flow.Limits((), (), 0), evidence=SHOWS),
    Sample(m.SetLimit("queue", "mail"), (67, "SET_LIMIT"), "admin",
        rest=Http("DELETE", "/limits/queue/mail"),
        grpc=Rpc("SetLimit", pb.LimitOverride(scope="queue", name="mail")), reply=m.LimitSet(),
        in_engine=lambda s: m.SetLimit("queue", "default", 1), evidence=CHANGES),
    Sample(m.ReopenLimit("vendor", "acme"), (68, "REOPEN_LIMIT"), "admin",
        rest=Http("POST", "/limits/reopen", {"name": "vendor", "key": "acme"}),
        grpc=Rpc("ReopenLimit", pb.ReopenLimitRequest(name="vendor", key="acme")), reply=m.Reopened(1),
        in_engine=lambda s: m.ReopenLimit("vendor"), evidence=CHANGES),
    Sample(m.GetStack(TASK_ID), (115, "GET_STACK"), "read_tasks",
        rest=Http("GET", f"/tasks/{TASK}/stack"), grpc=Rpc("GetStack", pb.GetStackRequest(task_id=TASK)),
        reply=m.TaskStack(TASK_ID, "w", 1, "Stack"),
        in_engine=lambda s: m.GetStack(s.lease[0]),
        evidence=REFUSES, in_tenant=lambda t: Forms(
            m.GetStack(RUNNING), Http("GET", f"/tasks/{to_text(RUNNING)}/stack"),
            Rpc("GetStack", pb.GetStackRequest(task_id=to_text(RUNNING))))),
    Sample(m.ReportStack(TASK_ID, 1), (117, "REPORT_STACK"), "work_tasks",
        reply=m.Done(),
        in_engine=lambda s: m.ReportStack(*s.revoked, "Stack"),
        evidence=SUCCEEDS, in_tenant=lambda t: Forms(m.ReportStack(RUNNING, t.token))),
    Sample(m.GetProfile(OURS), (121, "GET_PROFILE"), "read_tasks",
        rest=Http("GET", f"/profile?task_type={OURS}"), reply=m.Profile(1, 0, 0), evidence=REFUSES,
        in_engine=lambda s: m.GetProfile("echo", wait_ms=100)),
    Sample(m.ReportProfile(1), (123, "REPORT_PROFILE"), "work_tasks", reply=m.Done(), evidence=SUCCEEDS,
        in_engine=lambda s: m.ReportProfile(1)),
    Sample(m.GetStats(), (10, "STATS"), "read_tasks",
        rest=Http("GET", "/stats"), grpc=Rpc("GetStats", pb.GetStatsRequest()), reply=STATS, evidence=SHOWS),
    Sample(m.ListWorkers(), (33, "LIST_WORKERS"), "read_tasks",
        rest=Http("GET", "/workers"), reply=m.Workers(()), evidence=SHOWS),
    Sample(m.GetCluster(), (34, "GET_CLUSTER"), "read_tasks",
        rest=Http("GET", "/cluster"), reply=m.Cluster((), ""), evidence=SUCCEEDS),
    Sample(m.GetHealth(), (35, "GET_HEALTH"), None,
        rest=Http("GET", "/health"), reply=m.Health("healthy", True, "node1", 0, 0, "strict"),
        evidence=lambda reply: reply["pending_tasks"] <= PENDING_TASKS),  # a follower may be behind
    Sample(m.Backup("copy"), (36, "BACKUP"), "admin",
        in_engine=lambda s: m.Backup("/no/such/directory")),
    Sample(m.AddNode("n2", "h:7379"), (37, "ADD_NODE"), "admin",
        rest=Http("POST", "/cluster/nodes", {"node_id": "n2", "address": "h:7379"}), reply=m.Cluster((), ""),
        in_engine=lambda s: m.AddNode("n2", "n2:7379")),
    Sample(m.RemoveNode("n2"), (38, "REMOVE_NODE"), "admin",
        rest=Http("DELETE", "/cluster/nodes/n2"), reply=m.Cluster((), ""),
        in_engine=lambda s: m.RemoveNode("n2")),
    Sample(m.TransferLeadership(), (39, "TRANSFER_LEADERSHIP"), "admin",
        rest=Http("POST", "/cluster/transfer"), reply=m.Cluster((), "")),
    Sample(m.Register(new_id(), "w", ("default",), ("t",), 1), (19, "REGISTER"), "work_tasks",
        grpc=work(1, register=pb.Register(
            session_id=TASK, worker_id="w", queues=["default"], task_types=["t"], capacity=1)),
        in_engine=lambda s: m.Register(s.session, "w", ("default",), ("echo",), 1, (s.lease,)),
        evidence=CHANGES, in_tenant=lambda t: Forms(
            m.Register(SESSION, "w", ("default",), (OURS,), 1, (), HEARTBEAT_MS_MAX),
            grpc=work(2, register=registration(capacity=1)))),
    Sample(m.Heartbeat(), (4, "HEARTBEAT"), "work_tasks",
        grpc=work(1, heartbeat=pb.Heartbeat()),
        evidence=CHANGES,
        in_tenant=lambda t: Forms(m.Heartbeat(cpu_percent=50), grpc=work(2, heartbeat={"cpu_percent": 50}))),
    Sample(m.SetCapacity(1), (20, "SET_CAPACITY"), "work_tasks",
        grpc=work(1, capacity=1),
        in_engine=lambda s: m.SetCapacity(0), evidence=CHANGES),
    Sample(m.Prefetch(1), (65, "PREFETCH"), "work_tasks",
        in_engine=lambda s: m.Prefetch(0), evidence=SUCCEEDS),
    Sample(m.Claim(), (2, "CLAIM_TASK"), "work_tasks", evidence=SHOWS),
    Sample(m.Settle((m.SettleItem(TASK_ID, 1),)), (3, "TASK_RESULT"), "work_tasks",
        grpc=work(1, settlements=[pb.Settlement(task_id=TASK, token=1)]),
        in_engine=lambda s: m.Settle((m.SettleItem(*s.lease, result=b"result"),)),
        evidence=CHANGES, in_tenant=lambda t: Forms(
            m.Settle((m.SettleItem(RUNNING, t.token),)),
            grpc=work(2, settlements=[{"task_id": to_text(RUNNING), "token": t.token}]))),
    Sample(m.Extend(((TASK_ID, 1, 1000),)), (21, "EXTEND"), "work_tasks",
        grpc=work(1, extensions=[pb.Extension(task_id=TASK, token=1, seconds=1)]),
        in_engine=lambda s: m.Extend(((*s.lease, 60_000),)),
        evidence=lambda reply: not any(reply.get("codes", ())) and not reply.get("lost"),
        in_tenant=lambda t: Forms(
            m.Extend(((RUNNING, t.token, HOUR_MS),)),
            grpc=work(2, extensions=[{"task_id": to_text(RUNNING), "token": t.token, "seconds": 3_600}]))),
    Sample(m.Deregister(), (22, "DEREGISTER"), "work_tasks",
        grpc=work(1, deregister=True), evidence=CHANGES),
    Sample(m.Ping(), (28, "PING"), None,
        rest=Http("GET", "/livez", prefix=""), reply=m.Done(), evidence=SUCCEEDS),
    Sample(m.SetSchedule(m.ScheduleSpec("s", TaskSpec(TASK_ID, "t"), "@daily")), (73, "SET_SCHEDULE"),
        "submit_tasks",
        rest=Http("PUT", "/schedules/s", {"task": {"task_type": "t"}, "cron": "@daily"}),
        grpc=Rpc("SetSchedule", schedules_pb2.SetScheduleRequest(name="s", task={"task_type": "t"})),
        in_engine=lambda s: m.SetSchedule(m.ScheduleSpec("other", s.new, "@daily")),
        evidence=CHANGES, in_tenant=lambda t: Forms(
            m.SetSchedule(HOURLY),
            grpc=Rpc("SetSchedule", schedules_pb2.SetScheduleRequest(
                name="s", task={"task_type": "t"}, every_seconds=3_600)))),
    Sample(m.DeclareSchedules(new_id(), 1, ()), (74, "DECLARE_SCHEDULES"), "submit_tasks",
        in_engine=lambda s: m.DeclareSchedules(s.session, 1, (m.ScheduleSpec("code", s.new, "@daily"),)),
        evidence=CHANGES, in_tenant=lambda t: Forms(
            m.DeclareSchedules(SESSION, 1, (HOURLY._replace(name="declared"),)))),
    Sample(m.ListSchedules(), (75, "LIST_SCHEDULES"), "read_tasks",
        rest=Http("GET", "/schedules"), grpc=Rpc("ListSchedules", schedules_pb2.ListSchedulesRequest()),
        reply=m.SchedulePage((), 0), evidence=SHOWS),
    Sample(m.PauseSchedule("s"), (76, "PAUSE_SCHEDULE"), "cancel_tasks",
        rest=Http("POST", "/schedules/s/pause"),
        grpc=Rpc("PauseSchedule", schedules_pb2.ScheduleName(name="s")), reply=ScheduleNotFound(),
        in_engine=lambda s: m.PauseSchedule("daily"), evidence=CHANGES),
    Sample(m.TriggerSchedule("s", TASK_ID), (77, "TRIGGER_SCHEDULE"), "submit_tasks",
        rest=Http("POST", "/schedules/s/trigger"),
        grpc=Rpc("TriggerSchedule", schedules_pb2.TriggerScheduleRequest(name="s")), reply=REF,
        in_engine=lambda s: m.TriggerSchedule("daily", new_id()),
        evidence=CHANGES, in_tenant=lambda t: Forms(m.TriggerSchedule("s", NEW))),
    Sample(m.DeleteSchedule("s"), (78, "DELETE_SCHEDULE"), "cancel_tasks",
        rest=Http("DELETE", "/schedules/s"), grpc=Rpc("DeleteSchedule", schedules_pb2.ScheduleName(name="s")),
        reply=m.ScheduleDeleted(existed=False),
        in_engine=lambda s: m.DeleteSchedule("daily"), evidence=CHANGES),
    Sample(m.SubmitWorkflow(TASK_ID, (m.WorkflowNode(TaskSpec(TASK_ID, "t")),), 0, 1),
        (90, "SUBMIT_WORKFLOW"), "submit_tasks",
        rest=Http("POST", "/workflows", {"group": []}),
        grpc=Rpc("SubmitWorkflow", workflows_pb2.SubmitWorkflowRequest(workflow={"group": {}})), reply=REF,
        in_engine=lambda s: m.SubmitWorkflow(s.new.task_id, (m.WorkflowNode(s.new),), 0, 1),
        evidence=CHANGES,
        in_tenant=lambda t: Forms(m.SubmitWorkflow(NEW, (m.WorkflowNode(TaskSpec(NEW, OURS)),), 0, 1))),
    Sample(m.GetWorkflow(TASK_ID), (91, "GET_WORKFLOW"), "read_tasks",
        rest=Http("GET", f"/workflows/{TASK}"),
        grpc=Rpc("GetWorkflow", workflows_pb2.GetWorkflowRequest(task_id=TASK)), reply=m.WorkflowTree(()),
        in_engine=lambda s: m.GetWorkflow(s.waiting),
        large=lambda s: m.GetWorkflow(s.group, members_max=s.group_size), evidence=SHOWS),
    Sample(m.SaveStep(m.StepRef(TASK_ID, 1, "s")), (92, "SAVE_STEP"), "work_tasks",
        in_engine=lambda s: m.SaveStep(m.StepRef(*s.lease, "step"), b"value"),
        evidence=CHANGES, in_tenant=lambda t: Forms(m.SaveStep(m.StepRef(RUNNING, t.token, "new")))),
    Sample(m.AwaitStep(m.StepRef(TASK_ID, 1, "s"), SIGNAL), (93, "AWAIT_STEP"), "work_tasks",
        in_engine=lambda s: m.AwaitStep(m.StepRef(*s.lease, "signal"), SIGNAL),
        evidence=CHANGES, in_tenant=lambda t: Forms(m.AwaitStep(m.StepRef(RUNNING, t.token, "new"), SIGNAL))),
    Sample(m.HoldWait(m.StepRef(TASK_ID, 1, "s"), SIGNAL), (98, "HOLD_WAIT"), "work_tasks",
        in_engine=lambda s: m.HoldWait(m.StepRef(*s.lease, "timed out"), SIGNAL),
        large=lambda s: m.HoldWait(m.StepRef(*s.lease, "signal"), SIGNAL),
        evidence=SHOWS, in_tenant=lambda t: Forms(m.HoldWait(m.StepRef(RUNNING, t.token, OURS), SIGNAL))),
    Sample(m.LoadSteps(TASK_ID, 1), (94, "LOAD_STEPS"), "work_tasks",
        in_engine=lambda s: m.LoadSteps(*s.lease),
        evidence=SHOWS, in_tenant=lambda t: Forms(m.LoadSteps(RUNNING, t.token))),
    Sample(m.ReadResults(TASK_ID), (118, "READ_RESULTS"), "read_tasks",
        rest=Http("GET", f"/tasks/{TASK}/result"),
        grpc=Rpc("ReadResults", workflows_pb2.ReadResultsRequest(task_id=TASK)), reply=m.ResultPage(b""),
        in_engine=lambda s: m.ReadResults(s.waiting, is_input=True),
        large=lambda s: m.ReadResults(s.completed),
        evidence=SHOWS, in_tenant=lambda t: Forms(
            m.ReadResults(DONE), Http("GET", f"/tasks/{to_text(DONE)}/result"),
            Rpc("ReadResults", workflows_pb2.ReadResultsRequest(task_id=to_text(DONE))))),
    Sample(m.LoadResults(TASK_ID, 1, TASK_ID), (119, "LOAD_RESULTS"), "work_tasks",
        in_engine=lambda s: m.LoadResults(*s.lease, s.waiting, is_input=True),
        large=lambda s: m.LoadResults(*s.lease, s.receiver, is_input=True),
        evidence=SUCCEEDS,
        in_tenant=lambda t: Forms(m.LoadResults(RUNNING, t.token, RUNNING, is_input=True))),
    Sample(m.Emit(TASK_ID, 1, 0, (b"\x01",)), (110, "EMIT"), "work_tasks",
        in_engine=lambda s: m.Emit(*s.lease, 0, (b"value",)),
        evidence=CHANGES, in_tenant=lambda t: Forms(m.Emit(RUNNING, t.token, 1, (b"\x01",)))),
    Sample(m.ReadStream(TASK_ID), (111, "READ_STREAM"), "read_tasks",
        rest=Http("GET", f"/tasks/{TASK}/emitted"), reply=m.StreamPage(0, COMPLETED),
        in_engine=lambda s: m.ReadStream(s.waiting), large=lambda s: m.ReadStream(s.lease[0]),
        evidence=SHOWS,
        in_tenant=lambda t: Forms(m.ReadStream(RUNNING), Http("GET", f"/tasks/{to_text(RUNNING)}/emitted"))),
    Sample(publish(TASK_ID, 1, b"\x01"), (112, "PUBLISH_VALUES"), "work_tasks",
        in_engine=lambda s: publish(*s.lease, b"value"),
        evidence=CHANGES, in_tenant=lambda t: Forms(publish(RUNNING, t.token, b"\x01", "new", number=2))),
    Sample(m.ReadPublished(TASK_ID), (113, "READ_PUBLISHED"), "read_tasks",
        rest=Http("GET", f"/tasks/{TASK}/published"),
        grpc=Rpc("ListPublished", workflows_pb2.ListPublishedRequest(task_id=TASK)),
        reply=m.PublishedValues(COMPLETED),
        in_engine=lambda s: m.ReadPublished(s.waiting), large=lambda s: m.ReadPublished(s.lease[0]),
        evidence=SHOWS, in_tenant=lambda t: Forms(
            m.ReadPublished(RUNNING), Http("GET", f"/tasks/{to_text(RUNNING)}/published/stage"),
            Rpc("ListPublished", workflows_pb2.ListPublishedRequest(task_id=to_text(RUNNING))))),
    Sample(m.ListSteps(TASK_ID), (95, "LIST_STEPS"), "read_tasks",
        rest=Http("GET", f"/tasks/{TASK}/steps"),
        grpc=Rpc("ListSteps", workflows_pb2.ListStepsRequest(task_id=TASK)), reply=m.StepPage((), 0),
        in_engine=lambda s: m.ListSteps(s.waiting),
        large=lambda s: m.ListSteps(s.lease[0], value_bytes_max=s.value_bytes),
        evidence=SHOWS, in_tenant=lambda t: Forms(
            m.ListSteps(RUNNING), Http("GET", f"/tasks/{to_text(RUNNING)}/steps"),
            Rpc("ListSteps", workflows_pb2.ListStepsRequest(task_id=to_text(RUNNING))))),
    Sample(m.GetTimeline(TASK_ID), (125, "GET_TIMELINE"), "read_tasks",
        rest=Http("GET", f"/tasks/{TASK}/timeline"), reply=m.Timeline(()),
        in_engine=lambda s: m.GetTimeline(s.waiting), large=lambda s: m.GetTimeline(s.lease[0]),
        evidence=SHOWS, in_tenant=lambda t: Forms(
            m.GetTimeline(RUNNING), Http("GET", f"/tasks/{to_text(RUNNING)}/timeline"))),
    Sample(m.Signal(TASK_ID, "s", new_id()), (96, "SIGNAL"), "submit_tasks",
        rest=Http("POST", f"/tasks/{TASK}/signals", {"name": "s"}),
        grpc=Rpc("SendSignal", workflows_pb2.SendSignalRequest(task_id=TASK, name="s")), reply=REF,
        in_engine=lambda s: m.Signal(s.waiting, "signal", new_id()),
        evidence=CHANGES, in_tenant=lambda t: Forms(
            m.Signal(RUNNING, "s", NEW), Http("POST", f"/tasks/{to_text(RUNNING)}/signals", {"name": "s"}),
            Rpc("SendSignal", workflows_pb2.SendSignalRequest(task_id=to_text(RUNNING), name="s")))),
    # REST and gRPC read an answer only after a signal, so their own tests check its permission.
    Sample(m.ReadAnswer(TASK_ID, ASKED), (97, "READ_ANSWER"), "read_tasks",
        in_engine=lambda s: m.ReadAnswer(s.waiting, ASKED), large=lambda s: m.ReadAnswer(s.lease[0], ASKED),
        evidence=SHOWS, in_tenant=lambda t: Forms(m.ReadAnswer(RUNNING, ASKED))),
    Sample(m.KvPut("k", "", b""), (54, "KV_PUT"), "write_kv",
        in_engine=lambda s: m.KvPut("key", "", b"value"),
        evidence=CHANGES, in_tenant=lambda t: Forms(m.KvPut("k", "", f"{OURS} again".encode()))),
    Sample(m.KvGet(("k",)), (55, "KV_GET"), "read_kv",
        in_engine=lambda s: m.KvGet(("key",)), evidence=SHOWS),
    Sample(m.KvList(), (64, "KV_LIST"), "read_kv", evidence=SHOWS),
    Sample(m.KvDelete("k"), (56, "KV_DELETE"), "write_kv",
        in_engine=lambda s: m.KvDelete("key"), evidence=CHANGES),
    Sample(m.KvWatch(("k",)), (57, "KV_WATCH"), "read_kv",
        in_engine=lambda s: m.KvWatch(("key",)),
        evidence=SUCCEEDS, in_tenant=lambda t: Forms(m.KvWatch(("new",)))),
    Sample(m.KvUnwatch(("k",)), (58, "KV_UNWATCH"), "read_kv",
        in_engine=lambda s: m.KvUnwatch(("key",)), evidence=SUCCEEDS),
    Sample(m.Publish("t", b""), (60, "PUBLISH"), "publish_topics",
        in_engine=lambda s: m.Publish("topic", b""),
        evidence=lambda reply: reply["receivers"] == 1,
        in_tenant=lambda t: Forms(m.Publish("t", OURS.encode()))),
    Sample(m.Subscribe(("t",)), (61, "SUBSCRIBE"), "subscribe_topics",
        in_engine=lambda s: m.Subscribe(("topic",)),
        evidence=CHANGES, in_tenant=lambda t: Forms(m.Subscribe(("new",)))),
    Sample(m.Unsubscribe(("t",)), (62, "UNSUBSCRIBE"), "subscribe_topics",
        in_engine=lambda s: m.Unsubscribe(("topic",)), evidence=CHANGES),
    Sample(m.DrainWorker("w"), (40, "DRAIN_WORKER"), "admin",
        rest=Http("POST", "/workers/w/drain"), reply=m.Drained(()),
        in_engine=lambda s: m.DrainWorker("w"), evidence=CHANGES),
    Sample(m.GetSeries(), (41, "GET_SERIES"), "read_tasks",
        rest=Http("GET", "/series"), reply=SERIES,
        evidence=lambda reply: sum(max(each or 0, 0) for each in reply["submitted"]) <= SUBMITTED_TASKS),
    Sample(m.ListQueues(), (42, "LIST_QUEUES"), "read_tasks",
        rest=Http("GET", "/queues"), reply=m.Queues(()), evidence=SHOWS),
    Sample(m.ListFailures(), (43, "LIST_FAILURES"), "read_tasks",
        rest=Http("GET", "/failures"), reply=m.Failures(()), evidence=SHOWS),
    Sample(m.SearchTasks(), (83, "SEARCH_TASKS"), "read_tasks",
        rest=Http("GET", "/search"), reply=m.SearchPage((), 0, 0),
        large=lambda s: m.SearchTasks("nnn"), evidence=SHOWS),
    Sample(m.CountTasks(by="queue"), (85, "COUNT_TASKS"), "read_tasks",
        rest=Http("GET", "/count?by=queue"), reply=m.TaskCounts(0, (), m.AsOf(1, 0)),
        in_engine=lambda s: m.CountTasks(by="queue"),
        large=lambda s: m.CountTasks(m.TaskFilter(DEAD_LETTER), "queue"), evidence=SHOWS),
    Sample(m.ListReleases(), (120, "LIST_RELEASES"), "read_tasks",
        rest=Http("GET", "/releases"), reply=m.Releases((), (), 0, 0, 0), evidence=SHOWS),
    Sample(m.GetTimings(), (84, "GET_TIMINGS"), "read_tasks",
        rest=Http("GET", "/timings"), reply=m.Timings((), 0), evidence=SHOWS),
    Sample(m.GroupDeadLetters(), (44, "GROUP_DEAD_LETTERS"), "read_tasks",
        rest=Http("GET", "/dead-letters"), reply=m.DeadLetters((), 0, 0), evidence=SHOWS),
    Sample(m.CancelMany((TASK_ID,)), (45, "CANCEL_MANY"), "cancel_tasks",
        rest=Http("POST", "/tasks/bulk/cancel", {"task_ids": [TASK]}), reply=m.Changed(0, 0, 0),
        in_engine=lambda s: m.CancelMany((s.waiting,)), evidence=CHANGES),
    Sample(m.ReplayMany((TASK_ID,)), (126, "REPLAY_MANY"), "submit_tasks",
        rest=Http("POST", "/tasks/bulk/replay", {"task_ids": [TASK]}), reply=m.Changed(0, 0, 0),
        in_engine=lambda s: m.ReplayMany((s.waiting,)),
        evidence=lambda reply: "is in_progress" in reply["reason"],
        in_tenant=lambda t: Forms(
            m.ReplayMany((RUNNING,)), Http("POST", "/tasks/bulk/replay", {"task_ids": [to_text(RUNNING)]}))),
    Sample(m.RetryMany((TASK_ID,)), (46, "RETRY_MANY"), "submit_tasks",
        rest=Http("POST", "/tasks/bulk/retry", {"task_ids": [TASK]}), reply=m.Changed(0, 0, 0),
        in_engine=lambda s: m.RetryMany(queue="default"),
        evidence=CHANGES,
        in_tenant=lambda t: Forms(m.RetryMany((DEAD,)), Http("POST", "/tasks/bulk/retry", {"filter": {}}))),
    Sample(m.ForgetMany((TASK_ID,)), (47, "FORGET_MANY"), "admin",
        rest=Http("POST", "/tasks/bulk/delete", {"task_ids": [TASK]}), reply=m.Changed(0, 0, 0),
        in_engine=lambda s: m.ForgetMany((s.cancelled,)),
        evidence=CHANGES,
        in_tenant=lambda t: Forms(m.ForgetMany((DONE,)), Http("POST", "/tasks/bulk/delete", {"filter": {}}))),
    Sample(m.CreateNamespace("sample"), (100, "CREATE_NAMESPACE"), "admin",
        rest=Http("POST", "/namespaces", {"name": "sample"}), reply=NAMESPACE,
        in_engine=lambda s: m.CreateNamespace("new"),
        evidence=SUCCEEDS,
        in_tenant=lambda t: Forms(m.CreateNamespace(t.name), Http("POST", "/namespaces", {"name": t.name}))),
    Sample(m.UpdateNamespace("sample", max_waiting=5), (101, "UPDATE_NAMESPACE"), "admin",
        rest=Http("PATCH", "/namespaces/sample", {"max_waiting": 5}), reply=NAMESPACE,
        in_engine=lambda s: m.UpdateNamespace("other", max_waiting=1),
        evidence=CHANGES, in_tenant=lambda t: Forms(
            m.UpdateNamespace(t.name, max_waiting=5),
            Http("PATCH", f"/namespaces/{t.name}", {"max_waiting": 5}))),
    Sample(m.DeleteNamespace("sample"), (102, "DELETE_NAMESPACE"), "admin",
        rest=Http("DELETE", "/namespaces/sample?confirm=sample"), reply=m.Done(),
        in_engine=lambda s: m.DeleteNamespace("other"),
        evidence=SUCCEEDS, in_tenant=lambda t: Forms(
            m.DeleteNamespace(t.name), Http("DELETE", f"/namespaces/{t.name}?confirm={t.name}"))),
    Sample(m.ListNamespaces(), (103, "LIST_NAMESPACES"), "read_tasks",
        rest=Http("GET", "/namespaces"), reply=m.Namespaces(()), evidence=SUCCEEDS),
    Sample(m.Import((EndedTask(TASK_ID, "t", 6),)), (49, "IMPORT_TASKS"), "admin",
        reply=m.Changed(0, 0, 0),
        in_engine=lambda s: m.Import((EndedTask(new_id(), "echo", COMPLETED),)),
        evidence=CHANGES, in_tenant=lambda t: Forms(m.Import((EndedTask(NEW, OURS, COMPLETED),)))),
)
# fmt: on
SAMPLES = Samples({type(row.request): row for row in ROWS})
