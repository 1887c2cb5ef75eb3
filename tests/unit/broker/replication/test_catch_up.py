"""Catch-up is throttled under load, unless the quorum needs the follower."""

import copy

import pytest

from tests.unit.broker.replication.virtual_cluster import TIMES, Node, VirtualCluster
from tq.broker.replication.raft.messages import APPEND_ENTRIES_MAX, Ack, Append, LeaderHeartbeat, Message
from tq.broker.replication.raft.replicator import PAUSE_SECONDS_MAX, THROTTLED_ENTRIES_MIN

MISSED = 1_000
LARGE = b"x" * 600_000


class Watched(VirtualCluster):
    """A cluster whose messages are kept with the time they were sent at."""

    def __init__(self) -> None:
        self.log: list[tuple[float, str, str, Message]] = []
        super().__init__(3)

    def send(self, source: str, target: str, message: Message) -> None:
        self.log.append((self.now, source, target, message))
        super().send(source, target, message)

    def fall_behind(self, missed: int = MISSED, entry: bytes = b"missed") -> tuple[Node, Node, Node]:
        """Return the leader, a reconnected lagging follower and the other follower."""
        leader = self.elect()
        far, other = (node for node in self.nodes.values() if node is not leader)
        self.isolate(far.name)
        for _ in range(missed):
            self.commit_on(leader, entry)
        self.log.clear()
        self.heal()
        return leader, far, other

    def appends(self, far: Node) -> list[tuple[float, Append]]:
        """Messages that brought entries to it."""
        return [
            (at, message)
            for at, _, target, message in self.log
            if target == far.name and isinstance(message, Append) and message.entries
        ]


def _lack(leader: Node, far: Node) -> int:
    return leader.journal.last.index - far.journal.last.index


def test_follower_that_is_behind_gets_few_entries_at_once_and_pauses_while_others_commit() -> None:
    cluster = Watched()
    leader, far, _ = cluster.fall_behind()
    while _lack(leader, far) > APPEND_ENTRIES_MAX + 4 * THROTTLED_ENTRIES_MIN:
        cluster.commit_on(leader, b"load")
    paced = cluster.appends(far)
    assert len(paced) > 10
    assert max(len(message.entries) for _, message in paced) <= 2 * THROTTLED_ENTRIES_MIN
    answers = [
        at for at, source, _, message in cluster.log if source == far.name and isinstance(message, Ack)
    ]
    for (before, _), (after, message) in zip(paced, paced[1:], strict=False):
        answered = min(at for at in answers if at > before)
        assert after - answered >= min(answered - before, PAUSE_SECONDS_MAX), f"no rest before {message.seq}"


def test_catch_up_is_unthrottled_when_idle() -> None:
    cluster = Watched()
    leader, far, _ = cluster.fall_behind()
    cluster.run_until(lambda: not _lack(leader, far))
    assert max(len(message.entries) for _, message in cluster.appends(far)) == APPEND_ENTRIES_MAX


def test_catch_up_is_unthrottled_when_needed_for_the_quorum() -> None:
    cluster = Watched()
    leader, far, other = cluster.fall_behind()
    other.crash()
    outcome = cluster.propose(b"waits", leader)
    cluster.run_until(lambda: bool(outcome), 1.0)
    assert isinstance(outcome[0], int), outcome
    assert max(len(message.entries) for _, message in cluster.appends(far)) == APPEND_ENTRIES_MAX


def test_follower_that_is_behind_catches_up_however_fast_the_log_grows() -> None:
    cluster = Watched()
    leader, far, _ = cluster.fall_behind()

    def load() -> None:
        for number in range(10):
            leader.core.propose(b"more %d" % number, lambda _: None)
        leader.poke()
        cluster.after(0.001, load)

    load()
    cluster.run_until(lambda: _lack(leader, far) <= 3 * THROTTLED_ENTRIES_MIN, 5.0)
    assert len(leader.commands) > MISSED + 100, "the log did not grow"


def test_follower_that_is_behind_catches_up_with_entries_of_which_a_message_holds_one() -> None:
    cluster = Watched()
    leader, far, _ = cluster.fall_behind(APPEND_ENTRIES_MAX + 20, LARGE)
    lack = _lack(leader, far)

    def go_on(_: object = None) -> None:
        cluster.after(0, lambda: (leader.core.propose(LARGE, go_on), leader.poke()))

    go_on()
    cluster.run(0.4)
    assert _lack(leader, far) <= lack + 3


def test_rest_is_over_in_time_although_nothing_else_happens() -> None:
    cluster = Watched()
    leader, far, _ = cluster.fall_behind()
    cluster.commit_on(leader, b"load")
    cluster.run(TIMES.heartbeat * 0.9)
    times = [at for at, _ in cluster.appends(far)]
    assert len(times) > 5
    assert max(after - before for before, after in zip(times, times[1:], strict=False)) < PAUSE_SECONDS_MAX


def test_reads_are_confirmed_in_a_rest() -> None:
    cluster = Watched()
    leader, far, _ = cluster.fall_behind()
    cluster.commit_on(leader, b"load")
    progress = leader.core._sender.peers[far.name]
    cluster.run_until(lambda: progress.pace.is_paused(cluster.now))
    start = cluster.now
    leader.core.read_index(lambda _: None)
    leader.poke()
    assert (start, far.name, True) in [
        (at, target, isinstance(message, LeaderHeartbeat)) for at, _, target, message in cluster.log
    ]


@pytest.mark.parametrize("lacks", [250, 2_000])
def test_commit_that_waits_for_a_follower_that_is_behind_does_not_wait_for_its_pauses(lacks: int) -> None:
    cluster = Watched()
    leader, _, other = cluster.fall_behind(lacks)
    cluster.commit_on(leader, b"load")
    other.crash()
    start = cluster.now
    cluster.commit_on(leader, b"waits")
    assert cluster.now - start < 0.03


def test_leader_does_not_spin_when_a_follower_that_is_behind_comes_back_with_an_older_disk() -> None:
    cluster = Watched()
    leader = cluster.elect()
    far = next(node for node in cluster.nodes.values() if node is not leader)
    old = copy.deepcopy(far.journal)
    cluster.commit_on(leader, b"acknowledged by it")
    cluster.run(0.3)
    far.crash()
    for number in range(MISSED):
        cluster.commit_on(leader, b"%d" % number)
    far.journal = old
    steps: list[float] = []
    step = leader.core.step

    def counted() -> bool:
        steps.append(cluster.now)
        assert steps.count(cluster.now) < 1_000, f"{leader.core.next_due} is due, and it is {cluster.now}"
        return step()

    leader.core.step = counted
    far.start()
    for number in range(20):
        cluster.commit_on(leader, b"more %d" % number)
    cluster.run(0.3)
    assert leader.core._sender.peers[far.name].has_lost_entries
    assert leader.core.next_due > cluster.now


def test_follower_that_is_behind_and_slow_to_answer_gets_more_at_once() -> None:
    cluster = Watched()
    leader, far, _ = cluster.fall_behind()
    far.sync_seconds = 0.05
    while len(cluster.appends(far)) < 4:
        cluster.commit_on(leader, b"load")
    assert len(cluster.appends(far)[-1][1].entries) >= 3 * THROTTLED_ENTRIES_MIN
