"""The service that every API calls: authorization, admission and shutdown."""

import asyncio

import pytest

from tests.integration.broker.api.double import MemoryBackend
from tq.broker.admission.limits import Admission, Limits
from tq.broker.auth.permissions import OpenAccess, Permission, principal
from tq.broker.backend import Peer, ReplyCallback
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Caller, NullPeer, Service
from tq.errors import BrokerUnavailable, PermissionDenied, QueueFull, TaskNotFound, TqError
from tq.messages import Cancel, Done, GetTask, Heartbeat, Ping, Reply, Request, Submit, Submitted
from tq.model.ids import new_id
from tq.model.task import TaskSpec

ROOT = Caller(NullPeer(), principal("root", [Permission.ADMIN]))


def service(backend: MemoryBackend, *, depth: int = 100) -> Service:
    return Service(backend, OpenAccess(), Admission(Limits(queue_depth_max=depth)), RequestCounters(), _never)


def _never(error: BaseException) -> None:
    raise AssertionError("the broker would stop") from error


def send(target: Service, request: Request, caller: Caller = ROOT) -> Reply | TqError:
    answers: list[Reply | TqError] = []
    target.handle(caller, request, answers.append)
    (answer,) = answers
    return answer


def submit(count: int = 1) -> Submit:
    return Submit(tuple(TaskSpec(new_id(), "t") for _ in range(count)))


def test_a_permitted_request_reaches_the_backend_and_its_reply_comes_back() -> None:
    backend = MemoryBackend()

    assert isinstance(send(service(backend), submit()), Submitted)
    assert len(backend.tasks) == 1


def test_denied_request_never_reaches_the_backend() -> None:
    backend = MemoryBackend()
    reader = Caller(NullPeer(), principal("reader", [Permission.READ_TASKS]))

    assert isinstance(send(service(backend), Cancel(new_id()), reader), PermissionDenied)
    assert backend.seen == []


def test_submit_over_the_depth_limit_is_refused_whole_while_other_requests_pass() -> None:
    backend = MemoryBackend()
    target = service(backend, depth=3)
    send(target, submit(2))

    assert isinstance(send(target, submit(2)), QueueFull)
    assert len(backend.tasks) == 2
    assert isinstance(send(target, submit(1)), Submitted)
    assert send(target, Ping()) == Done()


def test_duplicate_submit_succeeds_when_the_queue_is_full() -> None:
    target = service(MemoryBackend(), depth=3)
    accepted = submit(3)
    send(target, accepted)

    assert isinstance(send(target, accepted), Submitted)
    assert isinstance(send(target, Submit((*accepted.tasks[:2], *submit(1).tasks))), QueueFull)


def test_draining_refuses_submits_and_accepts_heartbeats() -> None:
    backend = MemoryBackend()
    target = service(backend)
    target.drain()

    refusal = send(target, submit())
    assert isinstance(refusal, BrokerUnavailable)
    assert refusal.retry_after_ms == 2_000
    assert send(target, Heartbeat()) == Done()


def test_stopping_service_suggests_the_delay_that_its_node_gives() -> None:
    target = Service(
        MemoryBackend(),
        OpenAccess(),
        Admission(Limits()),
        RequestCounters(),
        pytest.fail,
        stopping_retry_ms=lambda: 20,
    )
    target.drain()

    assert send(target, submit()).retry_after_ms == 20


def test_once_closed_nothing_reaches_the_backend() -> None:
    backend = MemoryBackend()
    target = service(backend)
    target.close()
    target.drain()

    assert isinstance(send(target, Heartbeat()), BrokerUnavailable)
    target.disconnected(NullPeer())
    assert backend.seen == []
    assert backend.gone == []


async def test_call_gives_the_reply_or_raises_the_error() -> None:
    target = service(MemoryBackend())
    assert await target.call(ROOT, Ping()) == Done()
    with pytest.raises(TaskNotFound):
        await target.call(ROOT, GetTask(new_id()))


async def test_reply_to_a_cancelled_call_is_dropped() -> None:
    backend = MemoryBackend()
    backend.hold = True
    call = asyncio.ensure_future(service(backend).call(ROOT, Ping()))
    await asyncio.sleep(0)
    call.cancel()
    await asyncio.gather(call, return_exceptions=True)

    backend.release()


def test_requests_are_counted_by_type() -> None:
    counters = RequestCounters()
    target = Service(MemoryBackend(), OpenAccess(), Admission(Limits()), counters, _never)

    for _ in range(3):
        send(target, Ping())

    assert counters.requests == {Ping: 3}


def test_a_backend_that_raises_stops_the_broker() -> None:
    class Broken(MemoryBackend):
        def handle(self, peer: Peer, request: Request, answer: ReplyCallback) -> None:
            raise AssertionError("a leased task is in no session")

    fatal: list[BaseException] = []
    target = Service(Broken(), OpenAccess(), Admission(Limits()), RequestCounters(), fatal.append)

    target.handle(ROOT, Ping(), lambda reply: None)

    assert [str(error) for error in fatal] == ["a leased task is in no session"]
