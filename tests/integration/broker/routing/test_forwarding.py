"""Forwarding of requests, sessions and watches to the leader."""

import asyncio
from collections.abc import Sequence

import pytest

from tests.integration.broker.engine.harness import FakePeer, start_request
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.backend import Capabilities, Peer, ReplyCallback
from tq.broker.routing import forwarding, peer_client
from tq.broker.routing.forwarding import ForwardingBackend
from tq.broker.routing.peer_client import PeerClients
from tq.errors import (
    BrokerUnavailable,
    NotLeader,
    OutcomeUnknown,
    PermissionDenied,
    QueueFull,
    TqError,
)
from tq.messages import (
    Cancel,
    Cluster,
    Deliver,
    Done,
    GetHealth,
    GetTask,
    Health,
    Ping,
    Register,
    Registered,
    Reply,
    Request,
    Settle,
    Settled,
    SettleItem,
    Submit,
    Submitted,
    TaskEnded,
    TaskRef,
    Watch,
    Watching,
)
from tq.model.ids import new_id
from tq.model.task import COMPLETED, TaskSpec, TaskView
from tq.protocol.connection import Connection, Role
from tq.protocol.events import HelloReceived, RequestReceived

TIMEOUT_S = 2.0
SUBMIT = Submit((TaskSpec(new_id(), "t"),))
SUBMITTED = Submitted(1, b"\x03")
VIEW = TaskView(new_id(), "t", "default", COMPLETED, "", *[0] * 7, "")
CANCELLED = TaskRef(new_id(), COMPLETED)
HEALTH = Health("healthy", False, "", 0, 0, "strict")


class Leader:
    """A scripted leader with a list of replies per request type. The last reply repeats."""

    def __init__(self) -> None:
        self.script: dict[type[Request], list[Reply | TqError | None]] = {}
        self.asked: list[Request] = []
        self.visits: list[TunnelTransport] = []
        self.is_frozen = False
        """Its replies are held back until `thaw`."""

    def thaw(self) -> None:
        self.is_frozen = False
        for visit in self.visits:
            visit.flush()

    def answer(self, request: Request) -> Reply | TqError | None:
        """None: hang up instead."""
        if isinstance(request, Ping):
            return Done()  # sent to a connection that has been open for a second
        self.asked.append(request)
        answers = self.script[type(request)]
        return answers.pop(0) if len(answers) > 1 else answers[0]

    def push(self, push: TaskEnded | Deliver) -> None:
        for visit in self.visits:
            visit.core.send_push(push)
            visit.flush()


class TunnelTransport(asyncio.Transport):
    """The leader's end of a link, which takes this for its transport."""

    def __init__(self, leader: Leader, visitor: asyncio.Protocol) -> None:
        super().__init__()
        self.leader, self.visitor = leader, visitor
        self.core = Connection(Role.BROKER)
        self.is_over = self.is_gone = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.is_gone:
            raise RuntimeError("unable to perform operation; the handler is closed")  # as uvloop does
        for event in self.core.receive(bytes(data)):
            if isinstance(event, HelloReceived):
                self.core.accept_hello("leader")
            elif isinstance(event, RequestReceived):
                reply = self.leader.answer(event.request)
                if reply is None:
                    self.abort()
                    return
                self.core.send_reply(event.request_id, reply)
        self.flush()

    def flush(self) -> None:
        if self.leader.is_frozen:
            return
        data = self.core.data_to_send()
        if data and not self.is_over:
            asyncio.get_running_loop().call_soon(self._deliver, data)

    def abort(self) -> None:
        if not self.is_over:
            self.is_over = True
            if self in self.leader.visits:
                self.leader.visits.remove(self)
            asyncio.get_running_loop().call_soon(self._lose)

    def _lose(self) -> None:
        self.is_gone = True
        self.visitor.connection_lost(None)

    def _deliver(self, data: bytes) -> None:
        if not self.is_over:
            self.visitor.data_received(data)


class FakeClusterView:
    """A node of three. leaders: those that can be visited."""

    node_id = "here"

    def __init__(self) -> None:
        self.leader = "a"
        self.is_leader = False
        self.leaders = {"a": Leader(), "b": Leader()}
        self.peers = ["a", "b"]
        self.times_asked = 0
        self.silent: set[str] = set()

    def is_silent(self, former_leader: str) -> bool:
        return former_leader in self.silent

    def not_leader(self) -> NotLeader:
        self.times_asked += 1
        return NotLeader("no leader")

    async def read_index(self) -> int:
        return 1

    async def open_tunnel(self, node: str, visitor: asyncio.Protocol) -> None:
        leader = self.leaders.get(node)
        if leader is None:
            raise BrokerUnavailable(f"{node} cannot be reached")
        visit = TunnelTransport(leader, visitor)
        leader.visits.append(visit)
        visitor.connection_made(visit)

    def view(self) -> Cluster:
        return Cluster((), self.leader)

    async def add_node(self, node: str, address: str, *, votes: bool) -> None: ...

    async def remove_node(self, node: str) -> None: ...

    async def transfer(self, target: str = "") -> None: ...


class LocalBackend:
    """The node's own backend."""

    capabilities = Capabilities()
    depth = 0

    def __init__(self) -> None:
        self.asked: list[Request] = []

    def count_new(self, tasks: Sequence[TaskSpec]) -> int:
        return len(tasks)

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    def disconnected(self, peer: Peer) -> None: ...

    def handle(self, peer: Peer, request: Request, answer: ReplyCallback) -> None:
        self.asked.append(request)
        answer(HEALTH if isinstance(request, GetHealth) else Done())


class Follower:
    def __init__(self) -> None:
        self.view, self.own = FakeClusterView(), LocalBackend()
        self.links = PeerClients(self.view)
        loop = asyncio.get_running_loop()
        self.backend = ForwardingBackend(self.own, self.view, self.links, loop, timeout_s=TIMEOUT_S)
        self.peer = FakePeer()

    @property
    def a(self) -> Leader:
        return self.view.leaders["a"]

    @property
    def b(self) -> Leader:
        return self.view.leaders["b"]

    async def ask(self, request: Request) -> Reply:
        return await asyncio.wait_for(self.begin(request), 60)

    def begin(self, request: Request) -> asyncio.Future[Reply]:
        return start_request(self.backend, self.peer, request)

    def elect(self, leader: str) -> None:
        for known in ("", leader):
            self.view.leader = known
            self.backend.leader_changed(known)


@pytest.fixture
async def follower():
    follower = Follower()
    yield follower
    await follower.backend.stop()


async def test_request_goes_to_the_leader_and_what_is_about_this_node_stays(follower: Follower) -> None:
    follower.a.script = {Submit: [SUBMITTED]}
    assert await follower.ask(SUBMIT) == SUBMITTED
    assert await follower.ask(GetHealth()) == HEALTH
    assert await follower.ask(GetTask(new_id(), consistency=0)) == Done()
    assert (len(follower.a.asked), len(follower.own.asked)) == (1, 2)
    follower.view.is_leader, follower.view.leader = True, "here"
    assert await follower.ask(SUBMIT) == Done()
    assert len(follower.a.asked) == 1


@pytest.mark.parametrize(
    "first",
    [NotLeader("not me"), BrokerUnavailable("handing over"), None],
    ids=["not leader", "unavailable", "lost on the way"],
)
async def test_submit_is_sent_again_with_the_same_ids_until_a_leader_takes_it(
    follower: Follower, first: TqError | None
) -> None:
    follower.a.script = {Submit: [first, SUBMITTED]}
    assert await follower.ask(SUBMIT) == SUBMITTED
    assert follower.a.asked == [SUBMIT, SUBMIT]


async def test_requests_that_wait_for_a_leader_find_out_together_that_there_is_none(
    follower: Follower,
) -> None:
    """Each by itself kept 10,000 of them the loop busy for most of an election."""

    follower.a.script = {Submit: [SUBMITTED]}
    follower.view.leader = ""
    answers = [follower.begin(SUBMIT) for _ in range(100)]
    begun_with = follower.view.times_asked
    await async_wait_until(lambda: follower.view.times_asked >= begun_with + 3)
    assert follower.view.times_asked < begun_with + 100
    follower.view.leader = "a"
    assert await asyncio.gather(*answers) == [SUBMITTED] * 100


@pytest.mark.parametrize(
    "refusal", [QueueFull("full"), PermissionDenied("no"), OutcomeUnknown("lost")], ids=lambda each: each.code
)
async def test_answers_of_the_leader_are_passed_on_as_they_are(follower: Follower, refusal: TqError) -> None:
    follower.a.script = {Cancel: [refusal]}
    with pytest.raises(type(refusal), match=refusal.text):
        await follower.ask(Cancel(new_id()))
    assert len(follower.a.asked) == 1


async def test_link_that_is_lost_in_the_turn_of_a_request_writes_no_more(follower: Follower) -> None:
    """What escapes a turn of the loop ends the broker, and the leader's death takes links in any turn."""

    escaped: list[object] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: escaped.append(context["message"]))
    follower.a.script = {Submit: [SUBMITTED]}
    await follower.ask(SUBMIT)
    follower.a.visits[0].abort()
    waiting = follower.begin(Cancel(new_id()))
    with pytest.raises(OutcomeUnknown):
        await asyncio.wait_for(waiting, 60)
    assert escaped == []


async def test_what_must_not_happen_twice_is_unknown_when_its_answer_is_lost(follower: Follower) -> None:
    follower.a.script = {Cancel: [None, Done()]}
    with pytest.raises(OutcomeUnknown):
        await follower.ask(Cancel(new_id()))
    assert len(follower.a.asked) == 1


async def test_request_waits_for_a_leader_and_is_unavailable_when_none_comes(follower: Follower) -> None:
    follower.view.leader = ""
    waiting = follower.begin(SUBMIT)
    follower.b.script = {Submit: [SUBMITTED]}
    asyncio.get_running_loop().call_later(0.02, setattr, follower.view, "leader", "b")
    assert await asyncio.wait_for(waiting, 60) == SUBMITTED
    follower.view.leader = "nobody that can be reached"
    with pytest.raises(BrokerUnavailable):
        await follower.ask(SUBMIT)


async def test_leader_that_hangs_is_left_for_the_next_one(follower: Follower) -> None:
    follower.b.script = {Submit: [SUBMITTED]}

    async def hang(node: str, visitor: asyncio.Protocol) -> None:
        if node == "b":
            await FakeClusterView.open_tunnel(follower.view, node, visitor)

    follower.view.open_tunnel = hang
    waiting = follower.begin(SUBMIT)
    follower.view.leader = "b"
    follower.backend.leader_changed("b")
    assert await asyncio.wait_for(waiting, 60) == SUBMITTED


async def test_worker_has_a_link_of_its_own_and_is_let_go_when_it_ends(follower: Follower) -> None:
    follower.a.script = {Register: [Registered((), 5_000)], Settle: [Settled(b"\0"), None]}
    register = Register(new_id(), "w", ("default",), ("t",), 1)
    settle = Settle((SettleItem(new_id(), 1),))
    assert await follower.ask(register) == Registered((), 5_000)
    follower.a.push(Deliver(()))
    assert isinstance(await follower.peer.next(), Deliver)
    assert await follower.ask(settle) == Settled(b"\0")
    with pytest.raises(OutcomeUnknown):
        await follower.ask(settle)
    assert [type(error) for error in follower.peer.dismissals] == [NotLeader]
    follower.backend.disconnected(follower.peer)


async def test_wait_for_a_task_follows_the_leader(follower: Follower) -> None:
    task_id = new_id()
    follower.a.script = follower.b.script = {Watch: [Watching()]}
    assert await follower.ask(Watch((task_id,))) == Watching()
    follower.view.leader = "b"
    for visit in list(follower.a.visits):
        visit.abort()
    await async_wait_until(lambda: bool(follower.b.asked))
    view = TaskView(task_id, "t", "default", COMPLETED, "", *[0] * 7, "")
    follower.b.push(TaskEnded((view,)))
    pushed = await follower.peer.next()
    assert isinstance(pushed, TaskEnded)
    assert pushed.tasks[0].task_id == task_id


@pytest.mark.parametrize("later", [NotLeader("no leader"), QueueFull("full")], ids=lambda error: error.code)
async def test_write_that_may_have_happened_stays_unknown_when_later_tries_are_refused(
    follower: Follower, later: TqError
) -> None:
    follower.a.script = {Submit: [OutcomeUnknown("deposed"), later], GetTask: [OutcomeUnknown(), later]}
    ends = await asyncio.gather(follower.ask(SUBMIT), follower.ask(GetTask(new_id())), return_exceptions=True)
    assert isinstance(ends[0], OutcomeUnknown)
    assert ends[0].text == f"deposed; tried again: {later.text}"
    assert isinstance(ends[1], BrokerUnavailable | QueueFull), "a read leaves no doubt"


async def test_write_that_may_have_happened_stays_unknown_when_the_node_stops(follower: Follower) -> None:
    follower.a.script = {Submit: [OutcomeUnknown("deposed")]}
    submitted = follower.begin(SUBMIT)
    await async_wait_until(lambda: bool(follower.a.asked))
    follower.view.leader = ""
    await async_wait_until(lambda: follower.view.times_asked > 0)
    await follower.backend.stop()
    with pytest.raises(OutcomeUnknown):
        await submitted


# ---------------------------------------------------------------- a leader that falls silent


@pytest.fixture
def no_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the news of a leader can then move a request."""
    monkeypatch.setattr(forwarding, "RETRY_SECONDS", 10 * DEADLINE_S)
    monkeypatch.setattr(forwarding, "OLD_LEADER_GRACE_SECONDS", 10 * DEADLINE_S)
    monkeypatch.setattr(peer_client, "PING_SECONDS", 10 * DEADLINE_S)
    monkeypatch.setattr(f"{__name__}.TIMEOUT_S", DEADLINE_S)


async def freeze_with(follower: Follower, *requests: Request) -> list[asyncio.Future[Reply]]:
    """Return once the leader `a` has read these requests, whose replies it holds back."""
    follower.a.script[GetTask] = [VIEW]
    await follower.ask(GetTask(new_id()))
    follower.a.asked.clear()
    follower.a.is_frozen = True
    replies = [follower.begin(request) for request in requests]
    await async_wait_until(lambda: len(follower.a.asked) == len(requests))
    return replies


async def test_waiting_request_is_sent_as_soon_as_a_leader_is_known(no_timers, follower: Follower) -> None:
    follower.b.script = {Submit: [SUBMITTED]}
    follower.view.leader = ""
    waiting = follower.begin(SUBMIT)

    follower.elect("b")

    assert await asyncio.wait_for(waiting, DEADLINE_S) == SUBMITTED


async def test_only_repeatable_requests_leave_a_silent_leader_at_once(no_timers, follower: Follower) -> None:
    follower.a.script = {Submit: [Submitted(9, b"\x03")], Cancel: [CANCELLED]}
    follower.b.script = {Submit: [SUBMITTED]}
    cancelled, submitted = await freeze_with(follower, Cancel(new_id()), SUBMIT)

    follower.view.silent.add("a")
    follower.elect("b")

    assert await asyncio.wait_for(submitted, DEADLINE_S) == SUBMITTED
    assert not cancelled.done()
    follower.a.thaw()
    assert await asyncio.wait_for(cancelled, DEADLINE_S) == CANCELLED
    assert follower.b.asked == [SUBMIT]


async def test_write_that_left_a_silent_leader_stays_unknown_if_the_next_refuses_it(
    no_timers, follower: Follower
) -> None:
    follower.a.script = {Submit: [SUBMITTED]}
    follower.b.script = {Submit: [QueueFull("full")]}
    (submitted,) = await freeze_with(follower, SUBMIT)

    follower.view.silent.add("a")
    follower.elect("b")

    with pytest.raises(OutcomeUnknown, match="a is silent"):
        await asyncio.wait_for(submitted, DEADLINE_S)


async def test_any_request_that_was_not_sent_leaves_a_silent_leader(no_timers, follower: Follower) -> None:
    follower.a.is_frozen = True  # not even its WELCOME arrives
    follower.b.script = {Cancel: [CANCELLED]}
    cancelled = follower.begin(Cancel(new_id()))
    await async_wait_until(lambda: follower.a.visits)

    follower.view.silent.add("a")
    follower.elect("b")

    assert await asyncio.wait_for(cancelled, DEADLINE_S) == CANCELLED
    follower.a.thaw()
    await follower.ask(Cancel(new_id()))
    assert follower.a.asked == []


async def test_worker_is_dismissed_from_a_silent_leader_at_once(no_timers, follower: Follower) -> None:
    follower.a.script = {Register: [Registered((), 5_000)]}
    await follower.ask(Register(new_id(), "w", ("default",), ("t",), 1))

    follower.view.silent.add("a")
    follower.elect("b")

    assert isinstance((await async_wait_until(lambda: follower.peer.dismissals))[0], NotLeader)


async def test_leader_that_handed_over_answers_its_own_requests(no_timers, follower: Follower) -> None:
    follower.a.script = {Submit: [SUBMITTED]}
    follower.b.script = {GetTask: [VIEW]}
    (submitted,) = await freeze_with(follower, SUBMIT)

    follower.elect("b")
    await follower.ask(GetTask(new_id()))
    follower.a.thaw()

    assert await asyncio.wait_for(submitted, DEADLINE_S) == SUBMITTED
    assert [type(request) for request in follower.b.asked] == [GetTask]
