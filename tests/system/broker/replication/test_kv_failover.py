"""The key-value store and topics on three broker processes whose leader is killed."""

from contextlib import ExitStack, suppress

from tests.support.brokers import NAMES, start_cluster
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client
from tq.broker.offline.digests import digest_directory
from tq.broker.offline.verify import verify_directory
from tq.errors import OutcomeUnknown
from tq.messages import LOCAL, KvGet

PARTS = 300


def test_writes_watches_and_subscriptions_survive_the_leaders_death(tmp_path):
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        client = stack.enter_context(Client(brokers.addresses, timeout=DEADLINE_S))
        seen, heard = {}, []
        client.kv.put("gone", b"soon")
        client.kv.watch(["parts", "gone", "brief"], lambda change: seen.update({change[:2]: change.value}))
        client.topics.subscribe("news", heard.append)
        client.kv.put("brief", b"", ttl=1)
        leader = brokers.wait_for_leader()

        puts = [client.kv.put_nowait("parts", b"%d" % n, field=str(n), seal=True) for n in range(PARTS)]
        puts[20].result(DEADLINE_S)
        brokers.kill(leader)
        client.kv.delete("gone")

        assert [put.result(DEADLINE_S) for put in puts] == [(True, n + 1) for n in range(PARTS)]
        expected = {("parts", str(n)): b"%d" % n for n in range(PARTS)} | {
            ("gone", ""): None,
            ("brief", ""): None,
        }
        wait_until(lambda: seen == expected)

        def is_heard():
            with suppress(OutcomeUnknown):
                client.topics.publish("news", b"hello")
            return heard

        wait_until(is_heard, every=0.1)

        brokers.restart(leader)
        client.kv.put("last", b"")
        for name in NAMES:
            with Client(brokers.address(name), timeout=DEADLINE_S) as local:
                read = KvGet(("parts", "last"), limit=0, consistency=LOCAL)
                wait_until(lambda local=local, read=read: local.call(read).field_counts == (PARTS, 1))
        client.close()
        for broker in brokers.processes.values():
            broker.stop()

        assert len({digest_directory(brokers.data_dir(name)).tables["extra"] for name in NAMES}) == 1
        assert verify_directory(brokers.data_dir(leader), lambda *_: None).damage == ()
