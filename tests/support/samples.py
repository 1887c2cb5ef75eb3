"""One harmless sample of each request type, in the form that each API takes."""

from typing import Any, NamedTuple

from tq import messages as m
from tq.errors import ScheduleNotFound, TqError
from tq.ids import new_id, to_text
from tq.messages.workflows import SIGNAL
from tq.proto import schedules_pb2, workflows_pb2
from tq.proto import taskqueue_pb2 as pb
from tq.task import COMPLETED, EndedTask, TaskSpec

TASK_ID = new_id()
TASK = to_text(TASK_ID)
REF = m.TaskRef(bytes(16), 3)
STATS = m.Stats(*[0] * 17, queues=())
NAMESPACE = m.NamespaceView("sample", m.NamespaceSettings(), 0, 0, 0, 0, 0)
SERIES = m.Series(60_000, 60_000, *[(-1,)] * 6, m.Latency(300_000))


class Http(NamedTuple):
    method: str
    path: str
    body: object = None
    prefix: str = "/api/v1"


class Rpc(NamedTuple):
    method: str
    message: Any


class Sample(NamedTuple):
    """`rest` or `grpc` is None if that API does not offer the request. A scripted backend sends `reply`."""

    request: m.Request
    rest: Http | None
    grpc: Rpc | None
    reply: m.Reply | TqError | None = None


_ROWS = (
    Sample(
        m.Submit((TaskSpec(TASK_ID, "t"),)),
        Http("POST", "/tasks", {"task_type": "t"}),
        Rpc("SubmitTask", pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="t"))),
        m.Submitted(1_700_000_000_000, bytes([3])),
    ),
    Sample(
        m.GetTask(TASK_ID),
        Http("GET", f"/tasks/{TASK}"),
        Rpc("GetTaskStatus", pb.GetTaskStatusRequest(task_id=TASK)),
        REF,
    ),
    Sample(
        m.Watch((TASK_ID,)),
        Http("WEBSOCKET", "/events"),
        Rpc("GetTaskStatus", pb.GetTaskStatusRequest(task_id=TASK, wait_seconds=1)),
        m.Watching(),
    ),
    Sample(
        m.Cancel(TASK_ID),
        Http("DELETE", f"/tasks/{TASK}"),
        Rpc("CancelTask", pb.CancelTaskRequest(task_id=TASK)),
        REF,
    ),
    Sample(
        m.Retry(TASK_ID),
        Http("POST", f"/tasks/{TASK}/retry"),
        Rpc("RetryTask", pb.RetryTaskRequest(task_id=TASK)),
        REF,
    ),
    Sample(
        m.UpdateTask(TASK_ID, run_now=True),
        Http("PATCH", f"/tasks/{TASK}", {"run_now": True}),
        Rpc("UpdateTask", pb.UpdateTaskRequest(task_id=TASK, run_now=True)),
        REF,
    ),
    Sample(
        m.ListTasks(),
        Http("GET", "/tasks"),
        Rpc("ListTasks", pb.ListTasksRequest()),
        m.TaskPage((), 0, 100, 0, 0),
    ),
    Sample(m.Purge(state=6), Http("POST", "/tasks/purge", {"status": "completed"}), None, m.Purged(0, False)),
    Sample(m.PauseQueue("mail"), Http("POST", "/queues/mail/pause", {"reason": "test"}), None, m.Done()),
    Sample(m.ResumeQueue("mail"), Http("POST", "/queues/mail/resume"), None, m.Done()),
    Sample(
        m.ListLimits(),
        Http("GET", "/limits"),
        Rpc("ListLimits", pb.ListLimitsRequest()),
        m.flow.Limits((), (), 0),
    ),
    Sample(
        m.SetLimit("queue", "mail"),
        Http("DELETE", "/limits/queue/mail"),
        Rpc("SetLimit", pb.LimitOverride(scope="queue", name="mail")),
        m.Done(),
    ),
    Sample(
        m.ReopenLimit("vendor", "acme"),
        Http("POST", "/limits/reopen", {"name": "vendor", "key": "acme"}),
        Rpc("ReopenLimit", pb.ReopenLimitRequest(name="vendor", key="acme")),
        m.Reopened(1),
    ),
    Sample(
        m.GetStack(TASK_ID),
        Http("GET", f"/tasks/{TASK}/stack"),
        Rpc("GetStack", pb.GetStackRequest(task_id=TASK)),
        m.TaskStack(TASK_ID, "w", 1, "Stack"),
    ),
    Sample(m.ReportStack(TASK_ID, 1), None, None, m.Done()),
    Sample(m.GetStats(), Http("GET", "/stats"), Rpc("GetStats", pb.GetStatsRequest()), STATS),
    Sample(m.ListWorkers(), Http("GET", "/workers"), None, m.Workers(())),
    Sample(m.GetCluster(), Http("GET", "/cluster"), None, m.Cluster((), "")),
    Sample(m.GetHealth(), Http("GET", "/health"), None, m.Health("healthy", True, "node1", 0, 0, "strict")),
    Sample(m.Backup("copy"), None, None),
    Sample(
        m.AddNode("n2", "h:7379"),
        Http("POST", "/cluster/nodes", {"node_id": "n2", "address": "h:7379"}),
        None,
        m.Cluster((), ""),
    ),
    Sample(m.RemoveNode("n2"), Http("DELETE", "/cluster/nodes/n2"), None, m.Cluster((), "")),
    Sample(m.TransferLeadership(), Http("POST", "/cluster/transfer"), None, m.Cluster((), "")),
    Sample(
        m.Register(new_id(), "w", ("default",), ("t",), 1),
        None,
        Rpc(
            "Work",
            pb.WorkRequest(
                request_id=1,
                register=pb.Register(
                    session_id=TASK, worker_id="w", queues=["default"], task_types=["t"], capacity=1
                ),
            ),
        ),
    ),
    Sample(m.Heartbeat(), None, Rpc("Work", pb.WorkRequest(request_id=1, heartbeat=pb.Heartbeat()))),
    Sample(m.SetCapacity(1), None, Rpc("Work", pb.WorkRequest(request_id=1, capacity=1))),
    Sample(m.Prefetch(1), None, None),
    Sample(m.Claim(), None, None),
    Sample(
        m.Settle((m.SettleItem(TASK_ID, 1),)),
        None,
        Rpc("Work", pb.WorkRequest(request_id=1, settlements=[pb.Settlement(task_id=TASK, token=1)])),
    ),
    Sample(
        m.Extend(((TASK_ID, 1, 1000),)),
        None,
        Rpc(
            "Work", pb.WorkRequest(request_id=1, extensions=[pb.Extension(task_id=TASK, token=1, seconds=1)])
        ),
    ),
    Sample(m.Deregister(), None, Rpc("Work", pb.WorkRequest(request_id=1, deregister=True))),
    Sample(m.Ping(), Http("GET", "/livez", prefix=""), None, m.Done()),
    Sample(
        m.SetSchedule(m.ScheduleSpec("s", TaskSpec(TASK_ID, "t"), "@daily")),
        Http("PUT", "/schedules/s", {"task": {"task_type": "t"}, "cron": "@daily"}),
        Rpc("SetSchedule", schedules_pb2.SetScheduleRequest(name="s", task={"task_type": "t"})),
    ),
    Sample(m.DeclareSchedules(new_id(), 1, ()), None, None),
    Sample(
        m.ListSchedules(),
        Http("GET", "/schedules"),
        Rpc("ListSchedules", schedules_pb2.ListSchedulesRequest()),
        m.SchedulePage((), 0),
    ),
    Sample(
        m.PauseSchedule("s"),
        Http("POST", "/schedules/s/pause"),
        Rpc("PauseSchedule", schedules_pb2.ScheduleName(name="s")),
        ScheduleNotFound(),
    ),
    Sample(
        m.TriggerSchedule("s", TASK_ID),
        Http("POST", "/schedules/s/trigger"),
        Rpc("TriggerSchedule", schedules_pb2.TriggerScheduleRequest(name="s")),
        REF,
    ),
    Sample(
        m.DeleteSchedule("s"),
        Http("DELETE", "/schedules/s"),
        Rpc("DeleteSchedule", schedules_pb2.ScheduleName(name="s")),
        m.ScheduleDeleted(existed=False),
    ),
    Sample(
        m.SubmitWorkflow(TASK_ID, (m.WorkflowNode(TaskSpec(TASK_ID, "t")),), 0, 1),
        Http("POST", "/workflows", {"group": []}),
        Rpc("SubmitWorkflow", workflows_pb2.SubmitWorkflowRequest(workflow={"group": {}})),
        REF,
    ),
    Sample(
        m.GetWorkflow(TASK_ID),
        Http("GET", f"/workflows/{TASK}"),
        Rpc("GetWorkflow", workflows_pb2.GetWorkflowRequest(task_id=TASK)),
        m.WorkflowTree(()),
    ),
    Sample(m.SaveStep(m.StepRef(TASK_ID, 1, "s")), None, None),
    Sample(m.AwaitStep(m.StepRef(TASK_ID, 1, "s"), SIGNAL), None, None),
    Sample(m.LoadSteps(TASK_ID, 1), None, None),
    Sample(m.Emit(TASK_ID, 1, 0, (b"\x01",)), None, None),
    Sample(m.ReadStream(TASK_ID), Http("GET", f"/tasks/{TASK}/emitted"), None, m.StreamPage(0, COMPLETED)),
    Sample(
        m.ListSteps(TASK_ID),
        Http("GET", f"/tasks/{TASK}/steps"),
        Rpc("ListSteps", workflows_pb2.ListStepsRequest(task_id=TASK)),
        m.StepPage((), 0),
    ),
    Sample(m.GetTimeline(TASK_ID), Http("GET", f"/tasks/{TASK}/timeline"), None, m.Timeline(())),
    Sample(
        m.Signal(TASK_ID, "s", new_id()),
        Http("POST", f"/tasks/{TASK}/signals", {"name": "s"}),
        Rpc("SendSignal", workflows_pb2.SendSignalRequest(task_id=TASK, name="s")),
        REF,
    ),
    Sample(m.KvPut("k", "", b""), None, None),
    Sample(m.KvGet(("k",)), None, None),
    Sample(m.KvList(), None, None),
    Sample(m.KvDelete("k"), None, None),
    Sample(m.KvWatch(("k",)), None, None),
    Sample(m.KvUnwatch(("k",)), None, None),
    Sample(m.Publish("t", b""), None, None),
    Sample(m.Subscribe(("t",)), None, None),
    Sample(m.Unsubscribe(("t",)), None, None),
    Sample(m.DrainWorker("w"), Http("POST", "/workers/w/drain"), None, m.Drained(())),
    Sample(m.GetSeries(), Http("GET", "/series"), None, SERIES),
    Sample(m.ListQueues(), Http("GET", "/queues"), None, m.Queues(())),
    Sample(m.ListFailures(), Http("GET", "/failures"), None, m.Failures(())),
    Sample(m.SearchTasks(), Http("GET", "/search"), None, m.SearchPage((), 0, 0)),
    Sample(m.ListReleases(), Http("GET", "/releases"), None, m.Releases((), (), 0, 0, 0)),
    Sample(m.GetTimings(), Http("GET", "/timings"), None, m.Timings((), 0)),
    Sample(m.GroupDeadLetters(), Http("GET", "/dead-letters"), None, m.DeadLetters((), 0, 0)),
    Sample(
        m.CancelMany((TASK_ID,)),
        Http("POST", "/tasks/bulk/cancel", {"task_ids": [TASK]}),
        None,
        m.Changed(0, 0, 0),
    ),
    Sample(
        m.RetryMany((TASK_ID,)),
        Http("POST", "/tasks/bulk/retry", {"task_ids": [TASK]}),
        None,
        m.Changed(0, 0, 0),
    ),
    Sample(
        m.ForgetMany((TASK_ID,)),
        Http("POST", "/tasks/bulk/delete", {"task_ids": [TASK]}),
        None,
        m.Changed(0, 0, 0),
    ),
    Sample(m.CreateNamespace("sample"), Http("POST", "/namespaces", {"name": "sample"}), None, NAMESPACE),
    Sample(
        m.UpdateNamespace("sample", max_waiting=5),
        Http("PATCH", "/namespaces/sample", {"max_waiting": 5}),
        None,
        NAMESPACE,
    ),
    Sample(m.DeleteNamespace("sample"), Http("DELETE", "/namespaces/sample?confirm=sample"), None, m.Done()),
    Sample(m.ListNamespaces(), Http("GET", "/namespaces"), None, m.Namespaces(())),
    Sample(m.Import((EndedTask(TASK_ID, "t", 6),)), None, None, m.Changed(0, 0, 0)),
)
SAMPLES = {type(row.request): row for row in _ROWS}
