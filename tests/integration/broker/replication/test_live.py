"""Three real nodes over loopback: commit, fail over, restart, refuse."""

import asyncio
from pathlib import Path
from threading import Event, current_thread, main_thread
from typing import Any

import pytest

from tests.integration.broker.replication.live import LiveCluster, single_node_raft
from tests.support.waiting import async_wait_until
from tq.broker.replication.journal.rocks import Journal
from tq.broker.replication.raft.membership import Configuration, MemberSpec
from tq.broker.replication.syncer import SMALL_ENTRY_BYTES_MAX
from tq.broker.storage.disk import DiskThread
from tq.errors import BrokerUnavailable, NotLeader, OutcomeUnknown, TqError


async def test_entries_commit_on_all_nodes_and_followers_name_the_leaders_client_address(
    tmp_path: Path,
) -> None:
    async with LiveCluster.running(tmp_path) as cluster:
        leader = await cluster.leader()
        for number in range(50):
            await leader.log.propose(b"entry %d" % number)
        await cluster.agree()
        assert [data for _, data in leader.committed] == [b"entry %d" % n for n in range(50)]
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        with pytest.raises(NotLeader) as refusal:
            await follower.log.propose(b"no")
        assert refusal.value.leader == f"{leader.name}.example:6379"


async def test_no_acknowledged_entry_is_lost_when_leaders_are_killed_and_come_back(tmp_path: Path) -> None:
    async with LiveCluster.running(tmp_path) as cluster:
        acknowledged = []
        for number in range(4):
            leader = await cluster.leader()
            for count in range(20):
                data = b"%d/%d" % (number, count)
                acknowledged.append((await leader.log.propose(data), data))
            under_way = leader.log.propose(b"cut short %d" % number)
            await leader.kill()
            under_way.cancel()
            other = await cluster.leader(but=leader)
            acknowledged.append((await other.log.propose(b"after"), b"after"))
            await cluster.restart(leader)
        await cluster.agree()
        for node in cluster.nodes.values():
            assert set(acknowledged) <= set(node.committed)


async def test_restart_of_all_nodes_replays_everything(tmp_path: Path) -> None:
    async with LiveCluster.running(tmp_path) as cluster:
        leader = await cluster.leader()
        for number in range(20):
            await leader.log.propose(b"%d" % number)
        before = list(leader.committed)
        for node in cluster.nodes.values():
            await node.kill()
        for node in cluster.nodes.values():
            await cluster.restart(node)
        leader = await cluster.leader()
        await leader.log.propose(b"later")
        await cluster.agree()
        assert leader.committed[:-1] == before


async def test_transfer_moves_the_leadership_and_read_index_follows_it(tmp_path: Path) -> None:
    async with LiveCluster.running(tmp_path) as cluster:
        leader = await cluster.leader()
        index = await leader.log.propose(b"x")
        assert await leader.log.read_index() >= index
        target = next(node for node in cluster.nodes.values() if node is not leader)
        await leader.log.transfer(target.name)
        await async_wait_until(lambda: target.log.is_leader)
        assert await target.log.read_index() > index
        with pytest.raises(BrokerUnavailable):
            await leader.log.read_index()


async def test_node_with_another_secret_is_not_accepted(tmp_path: Path) -> None:
    async with LiveCluster.running(tmp_path) as cluster:
        leader = await cluster.leader()
        outsider = next(node for node in cluster.nodes.values() if node is not leader)
        await outsider.kill()
        outsider.secret = "another secret of the right length"
        await cluster.restart(outsider)
        before = len(outsider.committed)
        for number in range(20):
            await cluster.commit(b"%d" % number)
        assert len(outsider.committed) == before
        assert outsider.log.leader == ""


async def test_node_that_comes_back_with_another_disk_is_not_trusted(tmp_path: Path) -> None:
    async with LiveCluster.running(tmp_path) as cluster:
        leader = await cluster.leader()
        await leader.log.propose(b"kept")
        wiped = next(node for node in cluster.nodes.values() if node is not leader)
        await wiped.kill()
        wiped.directory = tmp_path / "another disk"
        await cluster.restart(wiped)
        for number in range(20):
            await cluster.commit(b"%d" % number)
        assert wiped.committed == []
        assert wiped.log.leader == ""


async def test_leader_with_a_stalled_disk_steps_down_and_later_follows(tmp_path: Path) -> None:

    async with LiveCluster.running(tmp_path) as cluster:
        old = await cluster.leader()
        answers, sync = Event(), old.journal._database.sync

        def hang(*arguments: Any) -> None:
            answers.wait()
            sync(*arguments)

        old.journal._database.sync = hang
        try:
            with pytest.raises(OutcomeUnknown):
                await old.log.propose(b"perhaps")
            assert not old.log.is_leader
            with pytest.raises(BrokerUnavailable):
                await old.log.propose(b"not here")
            new = await cluster.leader()
            assert new is not old
            await new.log.propose(b"there")
        finally:
            answers.set()
        await cluster.agree()
        assert old.committed[-1][1] == b"there"


async def test_followers_sync_small_entries_on_the_loop_and_the_leader_never_does(tmp_path: Path) -> None:
    async with LiveCluster.running(tmp_path) as cluster:
        on_loop: list[tuple[str, int]] = []
        for node in cluster.nodes.values():

            def write(node=node, original=node.journal._try_write):
                if current_thread() is main_thread():
                    size = sum(len(getattr(change, "record", b"")) for change in node.journal._changes)
                    on_loop.append((node.log.status.role, size))
                return original()

            node.journal._try_write = write

        for _ in range(100):  # these journals have no clock, so every sync counts as fast
            await cluster.commit(b"small")
        await cluster.commit(b"x" * (SMALL_ENTRY_BYTES_MAX + 1))
        await cluster.agree()

        assert "follower" in dict(on_loop)
        assert "leader" not in dict(on_loop)
        assert max(size for _, size in on_loop) <= SMALL_ENTRY_BYTES_MAX


async def test_failed_sync_stops_the_node_and_the_entry_in_flight_ends_unknown(tmp_path: Path) -> None:
    async with LiveCluster.running(tmp_path) as cluster:
        leader = await cluster.leader()

        def fail() -> None:
            raise OSError(5, "the disk failed")

        leader.journal._database.sync = lambda *_: fail()
        with pytest.raises(TqError) as error:
            await leader.log.propose(b"lost")
        assert error.value.outcome.value == "unknown"
        assert isinstance(leader.errors[0], OSError)
        assert not leader.log.is_leader
        leader.errors.clear()
        await cluster.leader(but=leader)
        leader.is_up = False
        await leader.transport.close()
        await leader.disk.stop()
        leader.journal._database.abandon()


async def test_sole_node_restored_with_another_disk_id_starts_without_leading(tmp_path: Path) -> None:
    """Startup must not wait for an election that it cannot win."""

    for directory, leads in (("uuid/1", True), ("uuid/2", False)):
        errors: list[BaseException] = []
        journal = Journal.open(str(tmp_path / "journal"), create=leads)
        disk = DiskThread(asyncio.get_running_loop(), errors.append)
        disk.start()
        log = single_node_raft(journal, disk, errors.append, directory)
        committed: list[bytes] = []
        await log.start(0, lambda _, data, into=committed: into.append(data))
        assert log.is_leader is leads
        if leads:
            await log.change_members(Configuration.from_specs({"alone": MemberSpec("", disk=directory)}))
            await log.propose(b"kept")
        assert committed == [b"kept"]
        await log.close()
        await disk.stop()
        journal.close()
        assert not errors
