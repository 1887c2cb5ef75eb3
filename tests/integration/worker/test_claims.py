"""`Session.claim` when the claimed task does not come in the reply."""

import asyncio

import pytest

from tests.integration.worker.broker_double import BrokerDouble
from tests.support.waiting import DEADLINE_S
from tq import App, BrokerUnavailable, Cause, PermissionDenied, RateLimited
from tq.messages import Claim, Claimed, Deliver, ListWorkers, Register, Workers, WorkerView
from tq.worker.session import Session


class ClaimingBroker(BrokerDouble):
    """A claim leases a task, and `mode` says how it arrives: in the "reply", by "push" or by "reconnect"."""

    def __init__(self):
        super().__init__()
        self.mode = "reply"
        self.claim_gate = asyncio.Event()
        self.claim_gate.set()

    async def _answer(self, peer, request_id, request):
        if isinstance(request, Claim):
            await self.claim_gate.wait()
            tasks = (self._waiting.popleft(),) if self._waiting else ()
            self.leased.update({each[:2]: each for each in tasks})
            if self.mode == "reconnect":
                self.drop_connections()
            else:
                peer.reply(request_id, Claimed(tasks if self.mode == "reply" else ()))
        elif isinstance(request, ListWorkers):
            session_id, task_ids = self.of_type(Register)[0].session_id, tuple(key[0] for key in self.leased)
            view = WorkerView("w", session_id, "", 0, "", "draining", 0, (), (), task_ids, 0, 0, 0, 0)
            peer.reply(request_id, Workers((view,)))
            if len(self.of_type(ListWorkers)) == 2:
                peer.push(Deliver(tuple(self.leased.values())))
        else:
            await super()._answer(peer, request_id, request)


@pytest.fixture
def loop_kind():
    return "asyncio"


@pytest.fixture
def broker():
    return ClaimingBroker()


@pytest.fixture
async def session(broker):
    session = Session(App(await broker.start()).dialing(), "w", listener=None)
    session.configure(("default",), 0)
    running = asyncio.create_task(asyncio.to_thread(session.run))
    yield session
    session.stop()
    await running
    await broker.stop()


def start(method, timeout_s=DEADLINE_S):
    loop = asyncio.get_running_loop()
    answer = loop.create_future()
    method(lambda value: loop.call_soon_threadsafe(answer.set_result, value), timeout_s)
    return answer


@pytest.mark.parametrize("mode", ["reply", "push", "reconnect"])
async def test_a_claim_gets_its_task_however_it_arrives(broker, session, mode):
    assert await start(session.claim) is None
    broker.mode, key = mode, broker.submit("t")
    broker.requests[:] = broker.of_type(Register)

    assert (await start(session.claim))[:2] == key


async def test_a_task_that_arrives_after_the_timeout_is_requeued(broker, session):
    assert await start(session.claim) is None
    broker.claim_gate.clear()
    key = broker.submit("t")

    assert isinstance(await start(session.claim, 0.05), BrokerUnavailable)
    broker.claim_gate.set()
    assert (await broker.settlement(key)).cause == Cause.RELEASED


async def test_a_claim_outlasts_passing_errors_and_reports_a_rejection(broker, session):
    errors = [RateLimited(), BrokerUnavailable(), PermissionDenied()]
    broker.refuse = lambda request: errors.pop(0) if isinstance(request, Claim) else None

    assert isinstance(await start(session.claim), PermissionDenied)


async def test_a_flush_waits_for_the_settles(broker, session):
    key = broker.submit("t")
    await start(session.claim)
    broker.settle_gate.clear()
    session.settle(key, Cause.DONE)

    assert isinstance(await start(session.flush, 0.05), BrokerUnavailable)
    broker.settle_gate.set()
    assert await start(session.flush) is None
    assert key in broker.settled


async def test_stopping_ends_a_claim(broker, session):
    broker.claim_gate.clear()
    answer = start(session.claim)
    await broker.until(lambda: broker.of_type(Claim))
    session.stop()

    assert isinstance(await answer, BrokerUnavailable)
    broker.claim_gate.set()
