"""When a disk counts as slow or stalled, and when a cluster can spare a node."""

from types import SimpleNamespace

import pytest

from tq.broker.metrics.samples import WriteProgress
from tq.broker.replication.cluster.reports import DiskReports
from tq.broker.replication.disk_watch import (
    SLOW_BYTES_PER_S,
    SLOW_S,
    SLOW_SYNCS,
    STALLED_S,
    DiskCondition,
    DiskWatch,
)
from tq.broker.replication.raft.membership import Configuration
from tq.broker.replication.raft.messages import NodeReport

GOOD, SLOW, STALLED, CORRUPT, UNREADABLE = DiskCondition


@pytest.fixture
def time():
    return SimpleNamespace(now=0.0)


@pytest.fixture
def watch(time):
    return DiskWatch(lambda: time.now)


def test_a_disk_is_slow_while_most_of_its_syncs_are(watch):
    for _ in range(10):
        watch.record(2 * SLOW_S)
        watch.record(0)
    assert watch.condition is GOOD
    for duration_s, condition in ((2 * SLOW_S, SLOW), (0, GOOD)):
        for _ in range(SLOW_SYNCS):
            assert watch.condition is not condition
            watch.record(duration_s)
        assert watch.condition is condition


def test_a_large_sync_may_take_longer(watch):
    for _ in range(10):
        watch.record(2 * SLOW_S, 16 * 1024**2)
    assert watch.condition is GOOD


def test_a_large_sync_and_the_one_behind_it_are_stalled_only_after_the_time_for_its_data(watch, time):
    size = 4 * SLOW_BYTES_PER_S
    for each, allowance_s in ((size, 4), (0, 4), (0, 0)):
        assert watch.allowance_s(each) == allowance_s
        watch.begin(each)
        time.now += STALLED_S + allowance_s - 0.5
        assert watch.condition is GOOD
        time.now += 0.5
        assert watch.condition is STALLED
        watch.end(0, each)


def test_a_node_that_cannot_read_avoids_leading_and_its_peers_say_so(watch):
    watch.is_unreadable = True
    assert watch.condition is UNREADABLE
    reports = DiskReports("a")
    reports.on_report("b", NodeReport(0, watch.condition, 0))
    assert reports.unfit == {"b"}
    (line,) = reports.describe(Configuration.of({name: f"{name}:1" for name in "abc"}, {}), ())
    assert "node b cannot read" in line


def test_a_disk_is_stalled_while_its_oldest_sync_is_overdue(watch, time):
    watch.begin()
    time.now = STALLED_S - 0.1
    watch.begin()
    assert watch.condition is GOOD
    time.now = STALLED_S
    assert (watch.condition, watch.needs_probe()) == (STALLED, False)
    watch.end(STALLED_S)
    assert watch.condition is GOOD


@pytest.mark.parametrize(
    ("condition", "is_spared"), [(GOOD, True), (SLOW, True), (STALLED, False), (CORRUPT, False), (99, False)]
)
def test_a_node_resyncs_only_if_the_others_can_write_and_have_sound_data(condition, is_spared):
    configuration = Configuration.of({name: f"{name}:1" for name in "abc"}, {})
    reports = DiskReports("a")
    reports.on_report("b", NodeReport(0, condition, 0))
    assert reports.can_spare_this_node(configuration) is is_spared
    reports.note_silent("c")
    assert not reports.can_spare_this_node(configuration)


def follow(watch, time, seconds, progress):
    """Report `progress(now)` every second, and return the conditions."""
    conditions = []
    for _ in range(seconds):
        time.now += 1
        watch.record_progress(progress(time.now))
        conditions.append(watch.condition)
    return conditions


def test_a_disk_is_slow_while_large_writes_wait_and_little_is_stored(watch, time):
    assert follow(watch, time, 10, lambda now: WriteProgress(behind_s=now)) == [GOOD] * 5 + [SLOW] * 5
    assert follow(watch, time, 10, lambda _: WriteProgress(behind_s=10)) == [SLOW] * 9 + [GOOD]


def test_a_fast_disk_that_is_sent_more_than_it_can_take_is_not_slow(watch, time):
    def progress(now):
        return WriteProgress(behind_s=now, stored_bytes=now * SLOW_BYTES_PER_S)

    assert set(follow(watch, time, 30, progress)) == {GOOD}


def test_a_disk_is_stalled_only_while_one_job_of_the_store_lasts(watch, time):
    assert set(follow(watch, time, 30, lambda now: WriteProgress(store_job=now))) == {GOOD}
    assert set(follow(watch, time, 30, lambda _: WriteProgress())) == {GOOD}
    assert follow(watch, time, 11, lambda _: WriteProgress(store_job=0)) == [GOOD] * 10 + [STALLED]
    assert follow(watch, time, 1, lambda _: WriteProgress(store_job=1)) == [GOOD]
