"""Golden encodings of every message. Changing existing bytes would break released peers."""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from tq.errors import NotLeader, TqError
from tq.messages import (
    Abort,
    AddNode,
    AwaitStep,
    BackedUp,
    Backup,
    Cancel,
    CancelMany,
    Changed,
    Claim,
    Claimed,
    Cluster,
    CreateNamespace,
    DeadLetterGroup,
    DeadLetters,
    Declared,
    DeclareSchedules,
    DeleteNamespace,
    DeleteSchedule,
    Deliver,
    Delivery,
    Deregister,
    Done,
    Drain,
    Drained,
    Draining,
    DrainWorker,
    ErrorHandler,
    Existing,
    Extend,
    Failure,
    Failures,
    ForgetMany,
    GetCluster,
    GetHealth,
    GetSeries,
    GetStats,
    GetTask,
    GetTimings,
    GetWorkflow,
    GroupDeadLetters,
    Health,
    Heartbeat,
    Import,
    KvChange,
    KvChanged,
    KvDelete,
    KvGet,
    KvItem,
    KvKey,
    KvKeys,
    KvList,
    KvPage,
    KvPut,
    KvUnwatch,
    KvWatch,
    KvWritten,
    Latency,
    LimitOverride,
    Limits,
    ListFailures,
    ListLimits,
    ListNamespaces,
    ListQueues,
    ListSchedules,
    ListSteps,
    ListTasks,
    ListWorkers,
    LoadSteps,
    Member,
    Namespaces,
    NamespaceSettings,
    NamespaceView,
    NodeView,
    PauseQueue,
    PauseSchedule,
    Ping,
    Prefetch,
    Publish,
    Published,
    Purge,
    Purged,
    Push,
    Queues,
    QueueStats,
    QueueView,
    Recall,
    Register,
    Registered,
    RemoveNode,
    Reopened,
    ReopenLimit,
    Reply,
    Request,
    ResumeQueue,
    Retry,
    RetryMany,
    SaveStep,
    ScheduleDeleted,
    SchedulePage,
    ScheduleRun,
    ScheduleSpec,
    ScheduleView,
    SearchPage,
    SearchTasks,
    Series,
    SetCapacity,
    SetLimit,
    SetSchedule,
    Settle,
    Settled,
    SettleItem,
    Signal,
    Stats,
    Step,
    StepPage,
    StepRef,
    Submit,
    Submitted,
    SubmitWorkflow,
    Subscribe,
    TaskEnded,
    TaskPage,
    TaskRef,
    Timings,
    TopicMessage,
    TransferLeadership,
    TriggerSchedule,
    TypeStats,
    TypeTimings,
    Unsubscribe,
    UpdateNamespace,
    UpdateTask,
    Watch,
    Watching,
    Workers,
    WorkerView,
    WorkflowNode,
    WorkflowTree,
)
from tq.protocol.events import HelloReceived, Welcomed
from tq.protocol.operations import REPLY_OF
from tq.retry import CUSTOM, RetryPolicy
from tq.task import Attempt, Counters, EndedTask, TaskSpec, TaskView

A, B = bytes(range(16)), bytes(range(16, 32))
SESSION = b"s" * 16
FULL_TASK = TaskSpec(
    task_id=B,
    task_type="resize",
    payload=b"\x00\xff",
    queue="images",
    priority=255,
    schedule_at_ms=1_700_000_000_000,
    delay_ms=0,
    timeout_ms=60_000,
    max_retries=0,
    retry=RetryPolicy(CUSTOM, 1_000, 1_500, 60_000, 0, (1_000, 5_000)),
    dependencies=(A,),
    expires_at_ms=253_402_300_799_999,
    unique_key="größe",
    unique_ttl_ms=3_600_000,
    metadata={"tenant": "a"},
)
SHORT_VIEW = TaskView(A, "echo", "default", 3, "waits for a worker", 150, 5, 6, 0, 300_000, 3, 0, "")
FULL_VIEW = TaskView(
    task_id=A,
    task_type="echo",
    queue="default",
    state=6,
    state_reason="completed",
    priority=200,
    created_ms=5,
    updated_ms=9,
    schedule_at_ms=0,
    timeout_ms=300_000,
    max_retries=3,
    retry_count=1,
    worker_id="w1",
    result=b"ok",
    error="",
    attempts=(Attempt(1, "w0", 7, 6, 7, 1, "boom\n at line 3"), Attempt(2, "w1", 9, 8, 9)),
    counters=Counters(1, 0, 0, 0, 0, 0),
    payload=b"in",
    payload_bytes=2,
    started_ms=6,
    ended_ms=9,
    token=9,
    expires_at_ms=10,
    retry=RetryPolicy(1, 100, 2_000, 100, 0),
    dependencies=(B,),
    unique_key="k",
    metadata={"a": "b"},
    progress=(500, "half"),
    result_bytes=2,
)
DELIVERY = Delivery(A, 42, "echo", b"hi", 1, 300_000, "default", 150, 1_700_000_000_000, 3)
QUEUE = QueueStats("mail", 1, 2, 3, 4, 5, 6, 7, True, "deploy", ("resize",), 60, 59)
STATS = Stats(1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, (QUEUE,), "strict")
SERIES = Series(
    90_000, 60_000, (-1, 2), (1, 2), (0, 3), (4, 5), (6, 7), (8, 9), Latency(300_000, 4, 120, 10, -1)
)
WORKER = WorkerView("w1", SESSION, "host", 7, "1.0", "active", 4, ("mail",), ("echo",), (A,), 50, 1_000, 8, 9)
MEMBER = Member(
    "n1", "10.0.0.1:7379", "leader", 3, 100, 99, 0, True, True, "10.0.0.1:6379", 7, 101, 5_000, "1.0"
)
ERROR = NotLeader("ask n2", retry_after_ms=250, leader="10.0.0.2:6379")

Value: TypeAlias = Request | Reply | TqError | Push | HelloReceived | Welcomed | None


class Case(NamedTuple):
    """A message and its encoding. `asked` is the request that a reply belongs to; None as value is a normal
    CLOSE.
    """

    value: Value
    hex: str
    asked: Request | None = None

    @property
    def name(self) -> str:
        return type(self.value).__name__ + (f"-to-{type(self.asked).__name__}" if self.asked else "")

    @property
    def data(self) -> bytes:
        return bytes.fromhex(self.hex)

    @property
    def is_request(self) -> bool:
        return type(self.value) in REPLY_OF


# fmt: off
CASES = [
    Case(HelloReceived(1, "worker", "key", "w1", "tq 1"),
         "00000016 10 9501a6776f726b6572a36b6579a27731a474712031"),
    Case(Welcomed(1, "n1", "c1", 16_777_216, 10_485_760, 10_000, 10_000, 15_000),
         "0000001c 11 9801a26e31a26331ce01000000ce00a00000cd2710cd2710cd3a98"),
    Case(None,
         "00000003 12 91a0"),
    Case(ERROR,
         "00000030 12 95aa4e4f545f4c4541444552ab756e617661696c61626c65a661736b206e32ccfaad31302e30"
         "2e302e323a36333739"),
    Case(Submit((TaskSpec(A, "echo"),)),
         "0000001c 01 92019192c410000102030405060708090a0b0c0d0e0fa46563686f"),
    Case(Submit((TaskSpec(A, "echo", b"hi"), FULL_TASK)),
         "000000b3 01 9201929fc410000102030405060708090a0b0c0d0e0fa46563686fc4026869a764656661756c"
         "74cc960000ce000493e003c09000a000809fc410101112131415161718191a1b1c1d1e1fa6726573697a65c4"
         "0200ffa6696d61676573ccffcf0000018bcfe5680000cdea60009603cd03e8cd05dccdea600092cd03e8cd13"
         "8891c410000102030405060708090a0b0c0d0e0fcf0000e677d21fdbffa76772c3b6c39f65ce0036ee8081a6"
         "74656e616e74a161"),
    Case(GetTask(A, 30_000, True, 2, False),
         "0000001b 07 9601c410000102030405060708090a0b0c0d0e0fcd7530c302c2"),
    Case(UpdateTask(A, 200, True),
         "00000018 32 9401c410000102030405060708090a0b0c0d0e0fccc8c3"),
    Case(Watch((A, B)),
         "00000028 19 920192c410000102030405060708090a0b0c0d0e0fc410101112131415161718191a1b1c1d1e"
         "1f"),
    Case(Cancel(A, True),
         "00000016 08 9301c410000102030405060708090a0b0c0d0e0fc3"),
    Case(Retry(A, 5),
         "00000016 1d 9301c410000102030405060708090a0b0c0d0e0f05"),
    Case(ListTasks(7, "echo", "mail", 50, 100, 12, 2, "w1", "00ff", True, False),
         "0000001c 09 9c0107a46563686fa46d61696c32640c02a27731a430306666c3c2"),
    Case(Purge(6, 604_800_000, "mail", "echo", 500),
         "00000016 1e 960106ce240c8400a46d61696ca46563686fcd01f4"),
    Case(PauseQueue("mail", "deploy"),
         "0000000f 1f 9301a46d61696ca66465706c6f79"),
    Case(ResumeQueue("mail"),
         "00000008 20 9201a46d61696c"),
    Case(ListLimits(20),
         "00000004 42 920114"),
    Case(SetLimit("queue", "mail", 5, 10, 1000, 2),
         "00000014 43 9701a57175657565a46d61696c050acd03e802"),
    Case(ReopenLimit("llm", "acme"),
         "0000000c 44 9301a36c6c6da461636d65"),
    Case(GetStats(2),
         "00000004 0a 920102"),
    Case(ListWorkers(),
         "00000003 21 9101"),
    Case(GetCluster(True),
         "00000004 22 9201c3"),
    Case(AddNode("n4", "h4:7379", False),
         "0000000f 25 9401a26e34a768343a37333739c2"),
    Case(RemoveNode("n4"),
         "00000006 26 9201a26e34"),
    Case(TransferLeadership("n2"),
         "00000006 27 9201a26e32"),
    Case(GetHealth(),
         "00000003 23 9101"),
    Case(DrainWorker("w1"),
         "00000006 28 9201a27731"),
    Case(GetSeries(),
         "00000003 29 9101"),
    Case(ListQueues(),
         "00000003 2a 9101"),
    Case(SearchTasks("a", "b", "c", "k=v", 7, "mail", 5, 9, 20, 12),
         "00000017 53 9b01a161a162a163a36b3d7607a46d61696c0509140c"),
    Case(GetTimings(5),
         "00000004 54 920105"),
    Case(ListFailures(20),
         "00000004 2b 920114"),
    Case(GroupDeadLetters("echo", "mail"),
         "0000000d 2c 9301a46563686fa46d61696c"),
    Case(CancelMany((A,), 3, "echo", "mail", 100, 12, True),
         "00000024 2d 980191c410000102030405060708090a0b0c0d0e0f03a46563686fa46d61696c640c"
         "c3"),
    Case(RetryMany((), 7, "echo", "mail", 100, 12, "00ff", 5),
         "00000017 2e 99019007a46563686fa46d61696c640ca43030666605"),
    Case(ForgetMany((), 7, "echo", "mail", 100, 12, "00ff"),
         "00000016 2f 98019007a46563686fa46d61696c640ca430306666"),
    Case(Import((
        EndedTask(A, "echo", 6, b"hi", b"ok", failures=1, worker_id="w1", created_ms=1_700_000_000_000,
                  started_ms=1_700_000_000_500, ended_ms=1_700_000_001_000),
        EndedTask(B, "echo", 7, b"hi", error="boom", max_retries=0, failures=1, metadata={"a": "b"}),
    )),
         "0000009a 31 920192dc0011c410000102030405060708090a0b0c0d0e0fa46563686f06c4026869c4026f6ba0a7"
         "64656661756c74cc96ce000493e003c001a27731cf0000018bcfe56800cf0000018bcfe569f4cf0000018bcfe56b"
         "e880dc0011c410101112131415161718191a1b1c1d1e1fa46563686f07c4026869c400a4626f6f6da76465666175"
         "6c74cc96ce000493e000c001a000000081a161a162"),
    Case(Backup("backups/monday"),
         "00000012 24 9201ae6261636b7570732f6d6f6e646179"),
    Case(Register(SESSION, "w1", ("mail",), ("echo", "resize"), 4, ((A, 42),), 5_000, "host", 7, "1.0"),
         "0000004e 13 9b01c41073737373737373737373737373737373a2773191a46d61696c92a46563686fa67265"
         "73697a65049192c410000102030405060708090a0b0c0d0e0f2acd1388a4686f737407a3312e30"),
    Case(Heartbeat(2, 50, 1_000_000, ((A, 500, "half"),)),
         "00000026 04 95010232ce000f42409193c410000102030405060708090a0b0c0d0e0fcd01f4a468616c66"),
    Case(SetCapacity(0),
         "00000004 14 920100"),
    Case(Prefetch(8, (), ((A, 42),), ((A, 43),)),
         "0000002f 41 950108909192c410000102030405060708090a0b0c0d0e0f2a"
         "9192c410000102030405060708090a0b0c0d0e0f2b"),
    Case(Claim(5, 30_000),
         "00000007 02 930105cd7530"),
    Case(Settle((SettleItem(A, 42, 0, b"ok"), SettleItem(B, 43, 1, b"", "boom", 5_000))),
         "0000003e 03 92019296c410000102030405060708090a0b0c0d0e0f2a00c4026f6ba0ff96c4101011121314"
         "15161718191a1b1c1d1e1f2b01c400a4626f6f6dcd1388"),
    Case(Extend(((A, 42, 60_000),)),
         "0000001b 15 92019193c410000102030405060708090a0b0c0d0e0f2acdea60"),
    Case(Deregister(),
         "00000003 16 9101"),
    Case(Ping(),
         "00000003 1c 9101"),
    Case(Done(),
         "00000003 05 9101",
         asked=Ping()),
    Case(Submitted(5, b"\x03\x06", (Existing(1, B, 4),)),
         "0000001e 05 940105c4020306919301c410101112131415161718191a1b1c1d1e1f04",
         asked=Submit(())),
    Case(TaskRef(A, 8),
         "00000016 05 9301c410000102030405060708090a0b0c0d0e0f08",
         asked=Cancel(A)),
    Case(SHORT_VIEW,
         "00000043 05 9e01c410000102030405060708090a0b0c0d0e0fa46563686fa764656661756c7403b2776169"
         "747320666f72206120776f726b6572cc96050600ce000493e00300a0",
         asked=GetTask(A)),
    Case(FULL_VIEW,
         "000000a4 05 dc001e01c410000102030405060708090a0b0c0d0e0fa46563686fa764656661756c"
         "7406a9636f6d706c65746564ccc8050900ce000493e00301a27731c4026f6ba0929701a277300706"
         "0701af626f6f6d0a206174206c696e6520339702a2773109080900a096010000000000c402696e02"
         "0609090a960164cd07d064009091c410101112131415161718191a1b1c1d1e1fa16b81a161a16292"
         "cd01f4a468616c6602",
         asked=GetTask(A)),
    Case(Watching((SHORT_VIEW,), (B,)),
         "00000058 05 9301919dc410000102030405060708090a0b0c0d0e0fa46563686fa764656661756c7403b277"
         "6169747320666f72206120776f726b6572cc96050600ce000493e00300a091c410101112131415161718191a"
         "1b1c1d1e1f",
         asked=Watch((A, B))),
    Case(TaskPage((SHORT_VIEW, FULL_VIEW), 2, 100, 0, 77),
         "00000111 05 960192dc001dc410000102030405060708090a0b0c0d0e0fa46563686fa764656661"
         "756c7403b2776169747320666f72206120776f726b6572cc96050600ce000493e00300a0c0a09096"
         "000000000000c0ff000000009600cd1388cd07d0ce0036ee80649090a080c0ffdc001dc410000102"
         "030405060708090a0b0c0d0e0fa46563686fa764656661756c7406a9636f6d706c65746564ccc805"
         "0900ce000493e00301a27731c4026f6ba0929701a2773007060701af626f6f6d0a206174206c696e"
         "6520339702a2773109080900a096010000000000c402696e020609090a960164cd07d064009091c4"
         "10101112131415161718191a1b1c1d1e1fa16b81a161a16292cd01f4a468616c66020264004d",
         asked=ListTasks()),
    Case(Purged(3, False),
         "00000005 05 930103c2",
         asked=Purge(6)),
    Case(STATS,
         "0000003d 05 dc0014010102030405060708090a0b0c0d0e0f1011919da46d61696c010203040506"
         "07c3a66465706c6f7991a6726573697a653c3ba6737472696374",
         asked=GetStats()),
    Case(Workers((WORKER,)),
         "00000051 05 9201919ea27731c41073737373737373737373737373737373a4686f737407a3312e30a66163"
         "746976650491a46d61696c91a46563686f91c410000102030405060708090a0b0c0d0e0f32cd03e80809",
         asked=ListWorkers()),
    Case(Cluster((MEMBER,), "n1"),
         "00000041 05 930191dc0010a26e31ad31302e302e302e313a37333739a66c656164657203646300c3c3ad31"
         "302e302e302e313a363337390765cd1388a3312e300000a26e31",
         asked=GetCluster()),
    Case(Health("degraded", True, "n1", 2, 3, "relaxed", ("n3 is away",)),
         "00000027 05 9901a86465677261646564c3a26e310203a772656c6178656491aa6e332069732061776179c3",
         asked=GetHealth()),
    Case(BackedUp("backups/monday", 99, 1_000, 3),
         "00000017 05 9501ae6261636b7570732f6d6f6e64617963cd03e803",
         asked=Backup("backups/monday")),
    Case(Drained((SESSION,)),
         "00000016 05 920191c41073737373737373737373737373737373",
         asked=DrainWorker("w1")),
    Case(SERIES,
         "00000027 05 9a01ce00015f90cdea6092ff0292010292000392040592060792080995ce000493e0"
         "04780aff",
         asked=GetSeries()),
    Case(Queues((QueueView(QUEUE, (TypeStats("echo", 5, 2),)),)),
         "0000002d 05 920191929da46d61696c01020304050607c3a66465706c6f7991a6726573697a653c"
         "3b9193a46563686f0502",
         asked=ListQueues()),
    Case(Failures((Failure(9, A, "echo", "mail", 5, 2, "w1", 1, "boom"),)),
         "0000002d 05 9201919909c410000102030405060708090a0b0c0d0e0fa46563686fa46d61696c05"
         "02a2773101a4626f6f6d",
         asked=ListFailures()),
    Case(SearchPage((), 9, 12),
         "00000006 05 940190090c",
         asked=SearchTasks()),
    Case(Timings((TypeTimings("echo", 9, 2, 1, 55, 5, 4, 8),), 100),
         "00000012 05 93019198a46563686f0902013705040864",
         asked=GetTimings()),
    Case(DeadLetters((DeadLetterGroup("00ff", "echo", "mail", "boom 1", 4, 5, 9, A),), 7, 4),
         "00000032 05 94019198a430306666a46563686fa46d61696ca6626f6f6d2031040509c410000102"
         "030405060708090a0b0c0d0e0f0704",
         asked=GroupDeadLetters()),
    Case(Changed(3, 1, 12),
         "00000006 05 940103010c",
         asked=CancelMany((A,))),
    Case(Registered(((A, 42),), 5_000),
         "0000001b 05 93019192c410000102030405060708090a0b0c0d0e0f2acd1388",
         asked=Register(SESSION, "w1", ("mail",), ("echo",), 4)),
    Case(Settled(b"\x00\x01"),
         "00000007 05 9201c4020001",
         asked=Settle(())),
    Case(Settled(b"\x00"),
         "00000006 05 9201c40100",
         asked=Extend(())),
    Case(Claimed((DELIVERY,)),
         "0000003b 05 9201919ac410000102030405060708090a0b0c0d0e0f2aa46563686fc402686901ce000493e0"
         "a764656661756c74cc96cf0000018bcfe5680003",
         asked=Claim()),
    Case(ERROR,
         "00000031 06 9601aa4e4f545f4c4541444552ab756e617661696c61626c65a661736b206e32ccfaad31302e"
         "302e302e323a36333739",
         asked=Submit(())),
    Case(Deliver((DELIVERY, DELIVERY._replace(metadata={"a": "b"}))),
         "00000077 17 91929bc410000102030405060708090a0b0c0d0e0f2aa46563686fc402686901ce000493e0a7"
         "64656661756c74cc96cf0000018bcfe5680003809bc410000102030405060708090a0b0c0d0e0f2aa4656368"
         "6fc402686901ce000493e0a764656661756c74cc96cf0000018bcfe568000381a161a162"),
    Case(Abort(((A, 42, "cancelled"),)),
         "00000021 18 919193c410000102030405060708090a0b0c0d0e0f2aa963616e63656c6c6564"),
    Case(Recall(((A, 42),)),
         "00000017 45 919192c410000102030405060708090a0b0c0d0e0f2a"),
    Case(TaskEnded((FULL_VIEW,)),
         "000000a5 1a 9191dc001dc410000102030405060708090a0b0c0d0e0fa46563686fa76465666175"
         "6c7406a9636f6d706c65746564ccc8050900ce000493e00301a27731c4026f6ba0929701a2773007"
         "060701af626f6f6d0a206174206c696e6520339702a2773109080900a096010000000000c402696e"
         "020609090a960164cd07d064009091c410101112131415161718191a1b1c1d1e1fa16b81a161a162"
         "92cd01f4a468616c6602"),
    Case(SetSchedule(ScheduleSpec("s", TaskSpec(bytes(16), "t"), "@daily", "UTC", 0, "skip", "all", 9)),
         "00000031 49 920198a17392c410000000000000000000000000000000"
         "00a174a6406461696c79a355544300a4736b6970a3616c6c09"),
    Case(DeclareSchedules(bytes(16), 5, (), True),
         "00000018 4a 9501c410000000000000000000000000000000000590c3"),
    Case(ListSchedules("s", 10),
         "00000006 4b 9301a1730a"),
    Case(PauseSchedule("s", False),
         "00000006 4c 9301a173c2"),
    Case(TriggerSchedule("s", bytes(16)),
         "00000017 4d 9301a173c41000000000000000000000000000000000"),
    Case(DeleteSchedule("s"),
         "00000005 4e 9201a173"),
    Case(ScheduleView("s", "t", "q", "", "UTC", 9, "skip", "all", False, True, 7,
                      (ScheduleRun(bytes(16), 5, 6),), "w"),
         "00000033 05 9e01a173a174a171a0a355544309a4736b6970a3616c6cc2c3079193c41000000000"
         "0000000000000000000000000506a177",
         asked=PauseSchedule("s")),
    Case(SchedulePage((), 3, "s"),
         "00000007 05 94019003a173",
         asked=ListSchedules()),
    Case(ScheduleDeleted(True),
         "00000004 05 9201c3",
         asked=DeleteSchedule("s")),
    Case(SubmitWorkflow(A, (WorkflowNode(TaskSpec(B, "t"), 1, A, 2, True, False,
                                         ErrorHandler(TaskSpec(A, "e"), 1), True),), 1, 2,
                        StepRef(B, 7, "s", 2), (("q", 2),), 9, 5, True),
         "000000b7 5a 9a01c410000102030405060708090a0b0c0d0e0f9198dc0011c410101112131415161718191a"
         "1b1c1d1e1fa174c400a764656661756c74cc960000ce000493e003c09000a0008000c001c410000102030405"
         "060708090a0b0c0d0e0f02c3c292dc0011c410000102030405060708090a0b0c0d0e0fa165c400a764656661"
         "756c74cc960000ce000493e003c09000a0008000c001c3010294c410101112131415161718191a1b1c1d1e1f"
         "07a173029192a171020905c3"),
    Case(GetWorkflow(A, 1, 2, 3, 0),
         "00000019 5b 9601c410000102030405060708090a0b0c0d0e0f01020300"),
    Case(SaveStep(StepRef(A, 7, "s"), b"v"),
         "0000001d 5c 930194c410000102030405060708090a0b0c0d0e0f07a17301c40176"),
    Case(AwaitStep(StepRef(A, 7, "s"), 3, 9),
         "0000001c 5d 940194c410000102030405060708090a0b0c0d0e0f07a173010309"),
    Case(LoadSteps(A, 7, 1),
         "00000017 5e 9401c410000102030405060708090a0b0c0d0e0f0701"),
    Case(SaveStep(StepRef(A, 7, "s"), b"v", "f", 2, "e", True, B),
         "00000035 5c 980194c410000102030405060708090a0b0c0d0e0f07a17301c40176a16602a165c3c4101011"
         "12131415161718191a1b1c1d1e1f"),
    Case(AwaitStep(StepRef(A, 7, "s"), 3, 9, "r", True),
         "0000001f 5d 960194c410000102030405060708090a0b0c0d0e0f07a173010309a172c3"),
    Case(Signal(A, "s", B, b"v", True),
         "0000002d 60 9601c410000102030405060708090a0b0c0d0e0fa173c410101112131415161718191a1b1c1d"
         "1e1fc40176c3"),
    Case(LoadSteps(A, 7, 1, True),
         "00000018 5e 9501c410000102030405060708090a0b0c0d0e0f0701c3"),
    Case(ListSteps(A, 1, 2, 0),
         "00000018 5f 9501c410000102030405060708090a0b0c0d0e0f010200"),
    Case(Signal(A, "s", B, b"v"),
         "0000002c 60 9501c410000102030405060708090a0b0c0d0e0fa173c410101112131415161718191a1b1c1d"
         "1e1fc40176"),
    Case(Step(2, "s", 1, 2, b"v", 1, 4, 5, 6, B, "e", False, True, "f", 3),
         "0000002a 05 dc00100102a1730102c4017601040506c410101112131415161718191a1b1c1d1e1fa165c2c3"
         "a16603",
         asked=SaveStep(StepRef(A, 7, "s"))),
    Case(StepPage((Step(0, "s", 1, 1),), 3),
         "00000016 05 9301919f00a1730101c0ff000000c0a0c3c2a00003",
         asked=ListSteps(A)),
    Case(WorkflowTree((NodeView(A, 0, 1, "t", 2, "r", 3, 4, 5, B, 6, "s", 7, 8),), B),
         "0000004a 05 9301919ec410000102030405060708090a0b0c0d0e0f0001a17402a172030405c41010111213"
         "1415161718191a1b1c1d1e1f06a1730708c410101112131415161718191a1b1c1d1e1f",
         asked=GetWorkflow(A)),
    Case(KvPut("k", "f", b"v", 1_000, True, 7),
         "0000000f 36 9701a16ba166c40176cd03e8c307"),
    Case(KvGet(("k",), None, "f", 10, 2),
         "0000000b 37 960191a16bc0a1660a02"),
    Case(KvDelete("k", "f"),
         "00000007 38 9301a16ba166"),
    Case(KvList("p", "s", 10),
         "00000008 40 9401a170a1730a"),
    Case(KvWatch(("k",)),
         "00000006 39 920191a16b"),
    Case(KvUnwatch(("k",)),
         "00000006 3a 920191a16b"),
    Case(KvChanged((KvChange("k", "f", b"v", 3), KvChange("k", None)), ("s",)),
         "00000015 3b 929294a16ba166c401760394a16bc0c00091a173"),
    Case(Publish("t", b"m"),
         "00000008 3c 9301a174c4016d"),
    Case(Subscribe(("t",)),
         "00000006 3d 920191a174"),
    Case(Unsubscribe(("t",)),
         "00000006 3e 920191a174"),
    Case(TopicMessage("t", b"m"),
         "00000007 3f 92a174c4016d"),
    Case(Declared((("s", "r"),)),
         "00000009 05 92019192a173a172",
         asked=DeclareSchedules(bytes(16), 5, ())),
    Case(KvKeys((KvKey("k", 2, 9),), "n"),
         "0000000b 05 93019193a16b0209a16e",
         asked=KvList()),
    Case(CreateNamespace("n", NamespaceSettings(1, 2, 3, 4, 5, 6)),
         "0000000c 64 9301a16e96010203040506"),
    Case(UpdateNamespace("n", 1, 2, 3, 4, 5, -1),
         "0000000b 65 9801a16e0102030405ff"),
    Case(DeleteNamespace("n"),
         "00000005 66 9201a16e"),
    Case(ListNamespaces(),
         "00000003 67 9101"),
    Case(NamespaceView("n", NamespaceSettings(1, 2, 3, 4, 5, 6), 7, 8, 9, 10, 11),
         "00000011 05 9801a16e960102030405060708090a0b",
         asked=CreateNamespace("n")),
    Case(Namespaces((NamespaceView("n", NamespaceSettings(1, 2, 3, 4, 5, 6), 7, 8, 9, 10, 11),)),
         "00000013 05 92019197a16e960102030405060708090a0b",
         asked=ListNamespaces()),
    Case(KvWritten(True, 2),
         "00000005 05 9301c302",
         asked=KvPut("k", "", b"")),
    Case(KvPage((KvItem("k", "f", b"v", 3, 9, True),), (), "g"),
         "00000012 05 94019196a16ba166c401760309c390a167",
         asked=KvGet(("k",))),
    Case(Limits((), (LimitOverride("queue", "mail", 5, 0, 1000, 1),), 1),
         "00000018 05 9401909196a57175657565a46d61696c0500cd03e80101",
         asked=ListLimits()),
    Case(Reopened(2, True),
         "00000005 05 930102c3",
         asked=ReopenLimit("llm")),
    Case(Published(2),
         "00000004 05 920102",
         asked=Publish("t", b"")),
    Case(Drain("deploy"),
         "00000009 30 91a66465706c6f79"),
    Case(Draining(1_000, "restart"),
         "0000000d 1b 92cd03e8a772657374617274"),
    Case(RetryMany(root_causes=True),
         "0000000f 2e 9b019000a0a0cd01f400a0ffc2c3"),
    Case(ForgetMany(root_causes=True),
         "0000000d 2f 99019000a0a0cd01f400a0c3"),
    Case(Changed(3, 1, 12, "kept"),
         "0000000b 05 950103010ca46b657074",
         asked=ForgetMany()),
    Case(TaskPage((), 2, 100, 0, 77, True),
         "00000009 05 9701900264004dc3",
         asked=ListTasks()),
    Case(DeadLetters((DeadLetterGroup("00ff", "echo", "mail", "boom", 4, 5, 9, A, "a.py", B, "run"),),
                     7, 4, 3),
         "0000004c 05 9501919ba430306666a46563686fa46d61696ca4626f6f6d040509c4100001020304"
         "05060708090a0b0c0d0e0fa4612e7079c410101112131415161718191a1b1c1d1e1fa372756e0704"
         "03",
         asked=GroupDeadLetters()),
    Case(STATS._replace(propagated_count=3),
         "00000040 05 dc0017010102030405060708090a0b0c0d0e0f1011919da46d61696c010203040506"
         "07c3a66465706c6f7991a6726573697a653c3ba6737472696374000300",
         asked=GetStats()),
    Case(STATS._replace(workers_needing_slots=2),
         "00000040 05 dc0017010102030405060708090a0b0c0d0e0f1011919da46d61696c010203040506"
         "07c3a66465706c6f7991a6726573697a653c3ba6737472696374000002",
         asked=GetStats()),
    Case(Workers((WORKER._replace(needs_slots=True),)),
         "00000052 05 9201919fa27731c41073737373737373737373737373737373a4686f737407a3312e"
         "30a66163746976650491a46d61696c91a46563686f91c410000102030405060708090a0b0c0d0e0f"
         "32cd03e80809c3",
         asked=ListWorkers()),
    Case(Heartbeat(4, 2, 1_000, needs_slots=True),
         "0000000a 04 96010402cd03e890c3"),
    Case(FULL_VIEW._replace(run_id=A, cause_id=B),
         "000000cb 05 dc002301c410000102030405060708090a0b0c0d0e0fa46563686fa764656661756c"
         "7406a9636f6d706c65746564ccc8050900ce000493e00301a27731c4026f6ba0929701a277300706"
         "0701af626f6f6d0a206174206c696e6520339702a2773109080900a096010000000000c402696e02"
         "0609090a960164cd07d064009091c410101112131415161718191a1b1c1d1e1fa16b81a161a16292"
         "cd01f4a468616c660200a0c0c410000102030405060708090a0b0c0d0e0fc4101011121314151617"
         "18191a1b1c1d1e1f",
         asked=GetTask(A)),
]
# fmt: on
