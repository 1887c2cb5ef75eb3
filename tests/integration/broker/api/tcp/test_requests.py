"""The TCP server: handshake, requests, replies and pushes."""

import asyncio
import select
import socket

import pytest

from tests.integration.broker.api.serving import serving
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.admission.limits import Limits
from tq.broker.auth.permissions import Access, AuthCallback, Permission, Principal, principal
from tq.errors import (
    AuthenticationFailed,
    BadRequest,
    BrokerUnavailable,
    PermissionDenied,
    QueueFull,
    TaskNotFound,
)
from tq.messages import (
    Cancel,
    Deliver,
    Done,
    Draining,
    GetTask,
    Ping,
    Register,
    Registered,
    Settle,
    SettleItem,
    Submit,
    Submitted,
)
from tq.model.ids import new_id
from tq.model.task import COMPLETED, TaskSpec, TaskView
from tq.protocol.connection import Connection, Role
from tq.protocol.events import CloseReceived, ReplyReceived, Welcomed

DRAINING = Draining(1_000, "stopping")


def submit(count: int = 1, payload: bytes = b"p") -> Submit:
    return Submit(tuple(TaskSpec(new_id(), "t", payload) for _ in range(count)))


@pytest.mark.parametrize("count", [1, 2])
async def test_only_a_lone_submit_is_acknowledged_before_the_loop_iteration_ends(count) -> None:
    async with serving() as api:
        client = await api.dial()
        api.backend.hold = True
        request_ids = [client.send(submit()) for _ in range(count)]
        await api.until_held(count)

        api.backend.release()

        sockets, is_lone = [client.writer.get_extra_info("socket")], count == 1
        assert bool(select.select(sockets, [], [], DEADLINE_S if is_lone else 0)[0]) == is_lone
        for request_id in request_ids:
            assert isinstance(await client.reply_to(request_id), Submitted)


async def test_a_task_goes_from_client_to_worker_and_its_result_back() -> None:
    async with serving() as api:
        client, worker = await api.dial(), await api.dial("worker")
        order = submit()
        assert isinstance(await client.ask(order), Submitted)

        register = Register(new_id(), "w1", ("default",), ("t",), 1)
        assert isinstance(await worker.ask(register), Registered)
        pushed = await worker.next_push()
        assert isinstance(pushed, Deliver)
        (delivery,) = pushed.tasks
        await worker.ask(Settle((SettleItem(delivery.task_id, delivery.token, result=b"r"),)))

        view = await client.ask(GetTask(order.tasks[0].task_id))
        assert isinstance(view, TaskView)
        assert (view.state, view.result) == (COMPLETED, b"r")


async def test_the_hello_is_answered_with_the_name_of_the_node() -> None:
    async with serving() as api:
        reader, writer = await api.connect_raw()
        core = Connection(Role.PEER)
        core.start_hello("client", "", "me")
        writer.write(core.data_to_send())
        (welcomed,) = core.receive(await reader.read(65_536))
        assert isinstance(welcomed, Welcomed)
        assert welcomed.node_id == "node1"
        writer.close()


async def test_answers_may_come_in_another_order_than_requests() -> None:
    async with serving() as api:
        client = await api.dial()
        api.backend.hold = True
        missing = client.send(GetTask(new_id()))
        ping = client.send(Ping())
        await api.until_held(2)

        api.backend.release(newest_first=True)

        assert (await client.next(ReplyReceived)).request_id == ping
        assert isinstance(await client.reply_to(missing), TaskNotFound)


async def test_answers_of_one_loop_turn_leave_in_one_write() -> None:
    async with serving() as api:
        client = await api.dial()
        api.backend.hold = True
        for _ in range(100):
            client.send(Ping())
        await api.until_held(100)

        api.backend.release()

        data = await client.reader.read(1024 * 1024)
        assert len(client.core.receive(data)) == 100


async def test_requests_that_arrive_with_the_welcome_still_in_flight_are_answered() -> None:
    async with serving() as api:
        client = await api.dial()
        ids = [client.core.send_request(Ping()) for _ in range(3)]
        client.flush()

        assert [await client.reply_to(request_id) for request_id in ids] == [Done()] * 3


async def test_an_invalid_request_is_refused_and_the_connection_stays_open() -> None:
    async with serving() as api:
        client = await api.dial()

        assert isinstance(await client.ask(GetTask(b"an id has 16 bytes")), BadRequest)
        assert await client.ask(Ping()) == Done()
        assert api.counters.rejections["BAD_REQUEST"] == 1


async def test_a_submit_over_the_queue_depth_is_refused_with_a_time_to_try_again() -> None:
    async with serving(Limits(queue_depth_max=3)) as api:
        client = await api.dial()
        assert isinstance(await client.ask(submit(3)), Submitted)

        refusal = await client.ask(submit(1))

        assert isinstance(refusal, QueueFull)
        assert refusal.retry_after_ms > 0
        assert api.counters.rejections["QUEUE_DEPTH_EXCEEDED"] == 1


class OneKey(Access):
    """Accepts one key, asynchronously like bcrypt; `decide` completes the checks."""

    is_open = False

    def __init__(self) -> None:
        self.waiting: list[tuple[str, AuthCallback]] = []

    def authenticate(self, token: str, verdict: AuthCallback, address: str = "") -> None:
        self.waiting.append((token, verdict))

    def is_key_valid(self, who: Principal) -> bool:
        return True

    def decide(self) -> None:
        for token, verdict in self.waiting:
            known: Principal | AuthenticationFailed = AuthenticationFailed("no such key")
            if token == "right":
                known = principal("ci", [Permission.SUBMIT_TASKS])
            verdict(known)
        self.waiting = []


async def test_a_key_decides_what_a_connection_may_do() -> None:
    access = OneKey()
    async with serving(access=access) as api:
        dialling = asyncio.ensure_future(api.dial(token="right"))
        await async_wait_until(lambda: access.waiting)
        access.decide()
        client = await dialling

        assert isinstance(await client.ask(submit()), Submitted)
        assert isinstance(await client.ask(Cancel(new_id())), PermissionDenied)


async def test_unknown_key_gets_an_error_and_is_disconnected() -> None:
    access = OneKey()
    async with serving(access=access) as api:
        reader, writer = await api.connect_raw()
        core = Connection(Role.PEER)
        core.start_hello("client", "wrong")
        writer.write(core.data_to_send())
        await async_wait_until(lambda: access.waiting)
        access.decide()

        (closed,) = core.receive(await reader.read(-1))
        assert isinstance(closed, CloseReceived)
        assert isinstance(closed.error, AuthenticationFailed)
        assert api.backend.seen == []
        writer.close()


async def test_a_verdict_for_a_peer_that_has_left_changes_nothing() -> None:
    access = OneKey()
    async with serving(access=access) as api:
        _, writer = await api.connect_raw()
        core = Connection(Role.PEER)
        core.start_hello("client", "right")
        writer.write(core.data_to_send())
        await async_wait_until(lambda: access.waiting)
        writer.transport.abort()
        # Reading is paused during authentication, so the server sees the disconnect only afterwards.
        access.decide()
        await async_wait_until(lambda: api.counters.connections_open == 0)


@pytest.mark.parametrize("leave", ["close", "abort"])
async def test_backend_is_notified_of_a_disconnect_once(leave: str) -> None:
    async with serving() as api:
        client = await api.dial("worker")
        await client.ask(Register(new_id(), "w1", ("default",), ("t",), 1))
        if leave == "close":
            client.writer.close()
        else:
            client.writer.transport.abort()
        await async_wait_until(lambda: api.counters.connections_open == 0)
        await async_wait_until(lambda: not api.server.connections_held)

        assert len(api.backend.gone) == 1
        api.backend.gone[0].push(Deliver(()))  # swallowed


async def test_backend_is_not_notified_without_a_handshake() -> None:
    async with serving() as api:
        _, writer = await api.connect_raw()
        await async_wait_until(lambda: api.counters.connections_open == 1)
        writer.close()
        await async_wait_until(lambda: not api.server.connections_held)

        assert api.backend.gone == []


async def test_close_frame_ends_the_connection() -> None:
    async with serving() as api:
        client = await api.dial()
        client.core.send_close()
        client.flush()

        await client.read_to_end()

        assert api.counters.connections_closed["peer_closed"] == 1
        assert len(api.backend.gone) == 1


async def test_a_reply_for_a_peer_that_has_left_is_dropped() -> None:
    async with serving() as api:
        client = await api.dial()
        api.backend.hold = True
        client.send(submit())
        await api.until_held(1)
        client.writer.transport.abort()
        await async_wait_until(lambda: not api.server.connections_held)

        api.backend.release()

        assert len(api.backend.tasks) == 1


async def test_shutdown_pushes_draining_finishes_requests_and_sends_close() -> None:
    async with serving() as api:
        client = await api.dial()
        api.backend.hold = True
        under_way = client.send(submit())
        await api.until_held(1)

        api.server.stop_accepting()
        api.service.drain()
        api.server.broadcast(DRAINING)
        refused = client.send(submit())
        assert await client.next_push() == DRAINING
        assert isinstance(await client.reply_to(refused), BrokerUnavailable)
        assert not await api.server.wait_idle(10)
        waiting = asyncio.ensure_future(api.server.wait_idle(10_000))
        await asyncio.sleep(0)
        api.backend.release()
        assert await waiting
        assert isinstance(await client.reply_to(under_way), Submitted)

        api.server.close_connections(BrokerUnavailable("the broker stopped"))
        emptied = asyncio.ensure_future(api.server.wait_disconnected(10_000))
        error = await client.close_reason()
        assert isinstance(error, BrokerUnavailable)
        await client.hang_up()
        assert await emptied
        with pytest.raises(ConnectionError):
            await api.connect_raw()


async def test_a_peer_that_does_not_hang_up_cannot_hold_up_a_stop() -> None:
    async with serving() as api:
        client = await api.dial()

        api.server.close_connections(BrokerUnavailable("the broker stopped"))
        assert not await api.server.wait_disconnected(20)
        await api.server.abort()

        assert not api.server.connections_held
        await client.hang_up()


@pytest.mark.parametrize("loop_kind", ["uvloop", "asyncio"])
async def test_close_reaches_the_others_when_a_peer_has_hung_up_unnoticed(loop_kind: str) -> None:
    """`tq.testing` runs the server on the standard asyncio loop."""
    async with serving() as api:
        with socket.create_connection((api.host, api.port)):
            other = await api.dial()
        api.server.close_connections(BrokerUnavailable("the broker stopped"))
        assert isinstance(await other.close_reason(), BrokerUnavailable)
