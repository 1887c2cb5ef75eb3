"""TCP server limits: connections, bytes and requests in flight, and unread replies."""

import asyncio
from contextlib import suppress

import pytest

from tests.integration.broker.api.serving import ProtocolClient, Serving, serving
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.broker.admission.limits import Limits
from tq.broker.api.tcp import server
from tq.errors import BrokerUnavailable, TooManyConnections
from tq.messages import Done, Draining, GetTask, Ping, Submit, Submitted
from tq.model.ids import new_id
from tq.model.task import TaskSpec, TaskView
from tq.protocol.connection import Connection, Role
from tq.protocol.events import CloseReceived


async def test_excess_connection_gets_the_limit_and_the_others_stay_open() -> None:
    async with serving(Limits(connections_max=2)) as api:
        first, second = await api.dial(), await api.dial()
        reader, writer = await api.connect_raw()
        core = Connection(Role.PEER)
        core.start_hello("client")
        writer.write(core.data_to_send())

        (closed,) = core.receive(await reader.read(-1))

        assert isinstance(closed, CloseReceived)
        assert isinstance(closed.error, TooManyConnections)
        writer.close()
        assert await first.ask(Ping()) == await second.ask(Ping()) == Done()
        await first.hang_up()
        await async_wait_until(lambda: api.counters.connections_open == 1)
        assert await (await api.dial()).ask(Ping()) == Done()


async def test_only_connections_without_a_hello_are_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "EVICTABLE_MS", 0)

    async with serving(Limits(connections_max=3)) as api:
        first = await api.dial()
        silent = [await api.connect_raw() for _ in range(2)]
        silent[1][1].write(b"\0\0")
        await async_wait_until(lambda: api.counters.connections_open == 3)
        others = [await api.dial() for _ in range(2)]

        for reader, _ in silent:
            with suppress(ConnectionResetError):
                assert await reader.read(-1) == b""
        for peer in (first, *others):
            assert await peer.ask(Ping()) == Done()
        assert api.counters.connections_closed["made_room"] == 2
        with pytest.raises(ConnectionError, match="TooManyConnections"):
            await api.dial()


async def test_sockets_without_a_hello_over_their_limit_are_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    never_ms = int(DEADLINE_S * 1000)
    monkeypatch.setattr(server, "EVICTABLE_MS", never_ms)
    async with serving(Limits(connections_max=1, refusals_max=1, handshake_ms=never_ms)) as api:
        kept = await api.dial()
        await api.connect_raw()
        await async_wait_until(lambda: api.server.connections_held == 2)
        dropped, _ = await api.connect_raw()

        with pytest.raises(ConnectionResetError):
            if not await dropped.read(-1):
                raise ConnectionResetError
        assert await kept.ask(Ping()) == Done()
        assert api.server.connections_held == 2
        assert api.counters.rejections == {TooManyConnections.code: 1}


async def _stuff(api: Serving, client: ProtocolClient, payload_bytes: int) -> int:
    """Send submits until the server stops reading, and return how many it accepted."""
    sent = 0
    while not client.writer.transport.get_write_buffer_size():
        client.send(Submit((TaskSpec(new_id(), "t", b"x" * payload_bytes),)))
        sent += 1
        await asyncio.sleep(0)
    return sent


async def test_a_connection_with_too_many_bytes_unanswered_is_not_read_until_half_are_answered() -> None:
    most = 256 * 1024
    async with serving(Limits(bytes_in_flight_max=most)) as api:
        greedy, honest = await api.dial(), await api.dial()
        api.backend.hold = True
        sent = await _stuff(api, greedy, 50_000)
        held = api.backend.held_count

        # One read can overshoot the limit; kernel buffers are not counted.
        assert held * 50_000 <= most + 512 * 1024
        ping = honest.send(Ping())
        await api.until_held(held + 1)
        api.backend.release()
        assert await honest.reply_to(ping) == Done()
        await async_wait_until(lambda: len(api.backend.tasks) == sent)


async def test_total_bytes_in_flight_are_limited() -> None:
    async with serving(Limits(bytes_in_flight_total_max=300_000)) as api:
        first, second = await api.dial(), await api.dial()
        api.backend.hold = True
        for client in (first, second):
            client.send(Submit((TaskSpec(new_id(), "t", b"x" * 200_000),)))
        await api.until_held(2)
        assert api.server.is_full
        late = second.send(Ping())
        third = await api.dial()  # a round trip in which the late ping would have been read
        late_too = third.send(Ping())
        fourth = await api.dial()
        assert api.backend.held_count == 2

        api.backend.release()

        assert await second.reply_to(late) == await third.reply_to(late_too) == Done()
        assert await fourth.ask(Ping()) == Done()
        assert not api.server.is_full


async def test_small_requests_that_come_alone_count_as_in_flight() -> None:
    async with serving(Limits(bytes_in_flight_total_max=5000)) as api:
        clients = [await api.dial(), await api.dial()]
        api.backend.hold = True
        sent = [client.send(Submit((TaskSpec(new_id(), "t", b"x" * 3000),))) for client in clients]
        await api.until_held(2)
        assert api.server.is_full

        api.backend.release()

        for client, request_id in zip(clients, sent, strict=True):
            assert isinstance(await client.reply_to(request_id), Submitted)
            assert await client.ask(Ping()) == Done()
        assert not api.server.is_full


async def test_long_poll_does_not_hold_bytes_in_flight() -> None:
    async with serving(Limits(bytes_in_flight_total_max=300_000)) as api:
        client = await api.dial()
        api.backend.hold = True
        task = TaskSpec(new_id(), "t", b"x" * 400_000)
        submit = client.core.send_request(Submit((task,)))
        client.send(GetTask(task.task_id, wait_ms=300_000))
        await api.until_held(2)
        assert api.server.is_full

        api.backend.release_one()

        assert isinstance(await client.reply_to(submit), Submitted)
        assert not api.server.is_full


async def test_bytes_of_a_peer_that_has_left_no_longer_count() -> None:
    async with serving(Limits(bytes_in_flight_total_max=300_000)) as api:
        gone, stays = await api.dial(), await api.dial()
        api.backend.hold = True
        gone.send(Submit((TaskSpec(new_id(), "t", b"x" * 400_000),)))
        await async_wait_until(lambda: api.server.is_full)
        gone.writer.transport.abort()
        # A connection that is not read is only seen to be gone once it is written to.
        while api.server.is_full:
            api.server.broadcast(Draining(1, ""))
            await asyncio.sleep(0.002)

        api.backend.release()
        assert await stays.ask(Ping()) == Done()


async def test_largest_partial_frame_is_dropped_at_the_limit() -> None:
    async with serving(Limits(bytes_unfinished_total_max=1_000_000)) as api:
        greedy, modest, honest = await api.dial(), await api.dial(), await api.dial()
        begun = _submit_bytes(greedy, 900_000)
        greedy.writer.write(begun[:-1])
        await async_wait_until(lambda: api.server.unfinished_bytes == len(begun) - 1)
        large = _submit_bytes(modest, 500_000)
        modest.writer.write(large[:-1])

        assert isinstance(await greedy.close_reason(), BrokerUnavailable)
        modest.writer.write(large[-1:])
        assert isinstance(await modest.reply_to(1), Submitted)
        assert await honest.ask(Ping()) == Done()
        assert api.server.unfinished_bytes == 0
        assert api.counters.connections_closed == {"unfinished": 1}


async def test_frame_closest_to_completion_survives_a_stream_of_competitors() -> None:
    async with serving(Limits(bytes_unfinished_total_max=1_000_000)) as api:
        first = await api.dial()
        frame = _submit_bytes(first, 400_000)
        first.writer.write(frame[:-1])
        await async_wait_until(lambda: api.server.unfinished_bytes == len(frame) - 1)
        for _ in range(5):
            competitor = await api.dial()
            competitor.writer.write(_submit_bytes(competitor, 400_000)[:350_000])
        await async_wait_until(lambda: api.counters.connections_closed["unfinished"] >= 4)

        first.writer.write(frame[-1:])
        assert isinstance(await first.reply_to(1), Submitted)


async def test_completed_frames_do_not_count_as_partial() -> None:
    async with serving(Limits(bytes_unfinished_total_max=1_000_000)) as api:
        client = await api.dial()
        for _ in range(5):
            assert isinstance(await client.ask(Submit((TaskSpec(new_id(), "t", b"x" * 900_000),))), Submitted)


def _submit_bytes(client: ProtocolClient, payload_bytes: int) -> bytes:
    """A frame that is the client's first request, and not sent."""
    client.core.send_request(Submit((TaskSpec(new_id(), "t", b"x" * payload_bytes),)))
    return client.core.data_to_send()


async def test_a_connection_with_too_many_requests_unanswered_is_not_read_until_half_are_answered() -> None:
    async with serving(Limits(requests_in_flight_max=10)) as api:
        client = await api.dial()
        api.backend.hold = True
        first = [client.send(Ping()) for _ in range(10)]
        await api.until_held(10)
        late = client.send(Ping())
        honest = await api.dial()
        honest.send(Ping())
        await api.until_held(11)  # the honest one's; the late one waits in the kernel

        api.backend.release()
        assert [await client.reply_to(request_id) for request_id in (*first, late)] == [Done()] * 11


async def test_a_peer_that_does_not_read_its_replies_is_closed_and_others_are_unharmed() -> None:
    limits = Limits(unread_ms=100, linger_ms=60, out_high_bytes=64 * 1024, out_low_bytes=1024)
    async with serving(limits) as api:
        deaf, honest = await api.dial(), await api.dial()
        task = TaskSpec(new_id(), "t", b"x" * 1024 * 1024)
        await honest.ask(Submit((task,)))
        deaf.stop_reading()
        for _ in range(30):
            deaf.send(GetTask(task.task_id))

        while api.counters.connections_closed["unread"] == 0:
            assert isinstance(await honest.ask(GetTask(task.task_id)), TaskView)
        await async_wait_until(lambda: api.server.connections_held == 1)
        assert await honest.ask(Ping()) == Done()


async def test_a_slow_reader_that_makes_progress_gets_all_its_replies() -> None:
    limits = Limits(unread_ms=200, unread_bytes_min=1, out_high_bytes=64 * 1024, out_low_bytes=1024)
    async with serving(limits) as api:
        client = await api.dial()
        task = TaskSpec(new_id(), "t", b"x" * 1024 * 1024)
        await client.ask(Submit((task,)))
        ids = [client.send(GetTask(task.task_id)) for _ in range(10)]

        for request_id in ids:
            view = await client.reply_to(request_id)
            assert isinstance(view, TaskView)
            await asyncio.sleep(0.02)
        assert api.counters.connections_closed["unread"] == 0


async def test_a_peer_whose_unread_replies_pass_all_bounds_is_cut_immediately() -> None:
    limits = Limits(out_high_bytes=1024, out_low_bytes=512, out_max_bytes=1024 * 1024)
    async with serving(limits) as api:
        client = await api.dial()
        client.stop_reading()
        task = TaskSpec(new_id(), "t", b"x" * 1024 * 1024)
        await (await api.dial()).ask(Submit((task,)))
        api.backend.hold = True
        for _ in range(20):
            client.send(GetTask(task.task_id))
        await api.until_held(20)

        while api.counters.connections_closed["unread"] == 0:
            api.backend.release_one()
            await asyncio.sleep(0)
