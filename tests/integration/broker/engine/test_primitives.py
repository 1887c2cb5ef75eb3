"""The key-value store and topics in the engine: slow peers, limits, expiry, versions and leadership."""

import asyncio

from tests.integration.broker.engine.harness import FakePeer
from tests.support.waiting import async_wait_until
from tq.broker.engine.handlers import topics
from tq.broker.engine.kv.watches import SLICE_NOTICES
from tq.broker.engine.subscriptions import Subscriptions
from tq.broker.tables import KV_TABLE
from tq.errors import BadRequest, BrokerUnavailable, NotLeader, RateLimited
from tq.messages import KvChanged, KvDelete, KvGet, KvPut, KvUnwatch, KvWatch, Publish, Subscribe


def samples(engine):
    return engine.backend.measures().primitives


async def test_fields_expire_by_themselves_in_steps_and_leave_only_the_totals(engine):
    await asyncio.gather(*[engine.begin(KvPut(f"k{n % 7}", str(n), b"v", 1_000)) for n in range(1_300)])
    await engine.call(KvDelete("k0"))
    await engine.call(KvPut("last", "", b"", 1_001))
    await engine.call(KvWatch(("last",)))
    assert samples(engine)[:3] == (7, 1_115, 1_114)

    engine.clock.advance(1_000)
    await engine.backend.catch_up()
    assert samples(engine)[:3] == (1, 1, 0)
    engine.clock.advance(1)

    assert await engine.peer.next() == KvChanged((("last", "", None, 0),))
    assert (await engine.call(KvGet(("last",)))).field_counts == (0,)
    assert len(list(engine.store.scan(KV_TABLE))) == 1


async def test_page_ends_at_its_limit_and_says_where_to_continue(engine):
    for key, field in ("a1", "b1", "b2", "c1"):
        await engine.call(KvPut(key, field, b""))

    first = await engine.call(KvGet(("a", "b", "c"), limit=2))
    second = await engine.call(KvGet(("b", "c"), start_field=first.next_field))

    assert (first.field_counts, second.field_counts) == ((1,), (2, 1))
    assert [item.key + item.field for item in first.items + second.items] == ["a1", "b1", "b2", "c1"]


async def test_slow_watcher_gets_one_stale_notice_when_it_catches_up(engine):
    slow = FakePeer()
    await engine.call(KvWatch(("k", "unwatched")), slow)
    slow.is_behind = True
    for key in ("k", "k", "unwatched"):
        await engine.call(KvPut(key, "", b"v"))
    await engine.call(KvUnwatch(("unwatched",)), slow)
    assert (slow.pushes, samples(engine).skipped_changes) == ([], 3)

    slow.is_behind = False

    assert await slow.next() == KvChanged((), ("k",))


async def test_slow_subscriber_has_a_bounded_buffer_and_delays_no_other(engine):
    slow, fast = FakePeer(), FakePeer()
    slow.is_behind = True
    for peer in (slow, fast):
        await engine.call(Subscribe(("t",)), peer)
    payloads = [bytes([number]) * (topics.SUBSCRIBER_BYTES_MAX // 5) for number in range(6)]

    receivers = [(await engine.call(Publish("t", payload))).receivers for payload in payloads]
    slow.is_behind = False

    assert receivers == [2, 2, 2, 2, 1, 1]
    assert [push.payload for push in fast.pushes] == payloads
    assert [(await slow.next()).payload for _ in range(4)] == payloads[:4]
    assert (samples(engine).delivered_messages, samples(engine).dropped_messages) == (10, 2)


async def subscribed(engine, request, count):
    peers = [FakePeer() for _ in range(count)]
    for peer in peers:
        await engine.call(request, peer)
    return peers


async def test_a_burst_of_messages_is_sent_in_slices_and_in_order(engine):
    peers = await subscribed(engine, Subscribe(("t",)), 300)
    payloads = [bytes([number]) for number in range(20)]

    replies = [engine.begin(Publish("t", payload)) for payload in payloads]

    assert sum(len(peer.pushes) for peer in peers) == topics.SLICE_PUSHES
    assert {reply.receivers for reply in await asyncio.gather(*replies)} == {len(peers)}
    assert all([push.payload for push in peer.pushes] == payloads for peer in peers)


async def test_messages_that_wait_for_their_turn_are_limited_and_refused_as_retryable(engine):
    await subscribed(engine, Subscribe(("t",)), topics.SLICE_PUSHES + 1)
    publish = Publish("t", bytes(topics.PENDING_BYTES_MAX // 8))
    replies = [engine.begin(publish) for _ in range(8)]

    engine.backend.on_leadership_change(False)

    started, *waiting, excess = await asyncio.gather(*replies, return_exceptions=True)
    assert (started.receivers, samples(engine).dropped_messages) == (topics.SLICE_PUSHES, 1)
    assert {type(error) for error in (*waiting, excess)} == {BrokerUnavailable}
    assert f"{topics.PENDING_BYTES_MAX:,} bytes" in excess.text


async def test_changes_beyond_one_slice_reach_every_watcher_as_stale_keys(engine):
    keys = tuple(f"k{number}" for number in range(300))
    peers = await subscribed(engine, KvWatch(keys), 100)

    await asyncio.gather(*[engine.begin(KvPut(key, "", b"v")) for key in keys])

    def known(peer):
        return {
            key for push in peer.pushes for key in (*push.stale_keys, *(each.key for each in push.changes))
        }

    await async_wait_until(lambda: all(known(peer) == set(keys) for peer in peers))
    assert samples(engine).skipped_changes == len(keys) * len(peers) - SLICE_NOTICES


async def test_stepping_down_dismisses_watchers_and_subscribers(engine):
    watcher, subscriber = FakePeer(), FakePeer()
    await engine.call(KvWatch(("k",)), watcher)
    await engine.call(Subscribe(("t",)), subscriber)

    engine.backend.on_leadership_change(False)

    assert [type(error) for error in watcher.dismissals + subscriber.dismissals] == [NotLeader] * 2
    assert (samples(engine).watches, samples(engine).subscriptions) == (0, 0)


def test_subscriptions_are_limited_per_connection_and_per_broker():
    held, first, second = Subscriptions("names", peer_max=2, total_max=3), FakePeer(), FakePeer()

    assert held.add(first, "aab") is held.add(first, "ab") is None
    assert isinstance(held.add(first, "c"), BadRequest)
    assert isinstance(held.add(second, "ab"), RateLimited)
    assert held.peers() == [first]
    held.remove(first, "az")
    assert held.add(second, "ab") is None
