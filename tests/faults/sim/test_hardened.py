"""The production core, journal, engine parts and machine under faults: no seed may violate anything.

These are few and short; `make sim SEEDS=1000` runs more.
"""

import pytest

from tests.sim.hardened import HARDENED
from tests.sim.run import run
from tests.sim.schedule import (
    DISK_FAULTS,
    LEADER,
    NETWORK_FAULTS,
    Fault,
    Options,
    Schedule,
    from_seed,
    short_schedule,
)
from tests.sim.seed_checks import check

SECONDS = 7.0
"""Of faults, in each run."""
SEEDS_TO_COVER = range(1, 9)


@pytest.mark.parametrize("seed", range(1, 5))
def test_nothing_is_violated_whatever_happens(seed: int) -> None:
    check(run(from_seed(seed, seconds=SECONDS), HARDENED))


@pytest.mark.parametrize(
    ("name", "kinds"),
    [
        ("network", NETWORK_FAULTS),
        ("disks", DISK_FAULTS | {"slow_disk"}),
        ("processes", {"kill", "kill_all", "pause", "pause_kill", "worker_death"}),
        ("operators", {"compact", "transfer", "remove_node", "clock_step"}),
    ],
    ids=["network", "disks", "processes", "operators"],
)
def test_nothing_is_violated_by_one_sort_of_fault(name: str, kinds: set[str]) -> None:
    check(run(from_seed(100 + len(name), seconds=SECONDS, kinds=kinds), HARDENED))


def test_node_that_reads_how_its_leader_was_made_an_observer_still_follows_it() -> None:
    """An append can end between the entries that demoted and promoted the current leader."""
    schedule = from_seed(76, seconds=14.0, kinds=("lose_disk", "flip_bit", "transfer", "kill"))
    options = schedule.options._replace(batch_bytes=16_000, compact_entries=5_000)
    check(run(schedule._replace(options=options), HARDENED))


@pytest.mark.parametrize("seed", [5, 8, 12])
def test_node_that_resyncs_follows_a_leader_that_did_so_twice(seed: int) -> None:
    """Its partial log lists the leader's earlier disks."""
    faults = (
        Fault(3.0, "lose_disk", 0, 1, 0.2),
        Fault(5.5, "lose_disk", 0, 1, 0.2),
        Fault(8.0, "transfer", LEADER, 0, 1.0),
        Fault(8.7, "transfer", LEADER, 0, 1.0),
        Fault(9.5, "lose_disk", 1, 2, 0.2),
    )
    options = Options(seconds=12.0, rate=5.0, batch_bytes=4_000, compact_entries=5_000)
    report = run(Schedule(seed, options, faults), HARDENED)

    check(report)
    assert report.coverage["disks replaced"] == 3


def test_new_voter_that_has_read_only_of_old_disks_elects_the_one_that_holds_everything() -> None:
    """The leader loses its disk just after promoting a rebuilt node, whose vote is then needed."""
    schedule = from_seed(910015)
    lost_disks = schedule.keep((0, 6, 12, 18, 27))

    check(run(lost_disks, HARDENED))


def test_node_that_has_nothing_yet_elects_no_leader_that_lost_its_disk() -> None:
    """Otherwise two empty nodes could restart the log and contradict the third."""
    check(run(short_schedule(951029), HARDENED))


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_voter_that_was_down_while_a_peer_was_rebuilt_and_elected_follows_it(seed: int) -> None:
    """By its own log that peer has another disk: it refused the leader until another one led."""
    faults = (
        Fault(2.5, "isolate", 3, 0, 6.0),
        Fault(3.0, "lose_disk", 2, 1, 0.2),
        *(Fault(at, "transfer", LEADER, 2, 0.5) for at in (6.0, 6.8, 7.6)),
    )
    options = Options(nodes=5, seconds=9.0, rate=5.0, compact_entries=5_000)
    report = run(Schedule(seed, options, faults), HARDENED)

    check(report)
    assert report.coverage["disks replaced"] == 1


@pytest.mark.parametrize("seed", [4, 9, 10])
def test_voter_that_was_just_added_is_elected_by_one_that_has_not_read_so(seed: int) -> None:
    """The one that took it in lost its disk: the two that are left are a majority, and elected nobody."""
    faults = (
        Fault(2.5, "remove_node", 2, 1, 0.1),
        Fault(2.8, "isolate", 2, 0, 1.4),
        Fault(3.95, "lose_disk", 0, 1, 0.6),
    )
    options = Options(seconds=4.6, rate=15.0, workers=1, batch_bytes=4_000, compact_entries=5_000)
    report = run(Schedule(seed, options, faults), HARDENED)

    check(report)
    assert report.coverage["disks replaced"] == 1


@pytest.mark.parametrize("victim", [LEADER, 1], ids=["made", "received"])
def test_corrupt_snapshot_is_detected_and_sent_again(victim: int) -> None:
    cut = (Fault(2.0, "isolate", 1, 0, 4.0), Fault(2.0, "isolate", 1, 2, 4.0))
    flips = tuple(Fault(6.0 + step / 20, "flip_snapshot", victim, 0, 0.0) for step in range(30))
    options = Options(seconds=9.0, rate=15.0, compact_entries=20, latency=(0.0005, 0.03))
    report = run(Schedule(1, options, cut + flips), HARDENED)

    check(report)
    assert report.coverage["damaged snapshots"] > 0
    assert report.coverage["snapshots installed"] > 0


@pytest.mark.parametrize("seed", [4, 6])
def test_tasks_are_redelivered_after_leadership_leaves_and_returns(seed: int) -> None:
    """The interim leader granted leases that it could not deliver, so the worker must register again."""
    faults = tuple(Fault(2.0 + 0.15 * step, "transfer", LEADER, 1 + step % 2, 1.0) for step in range(20))
    options = Options(seconds=5.5, rate=20.0, latency=(0.0005, 0.003))
    report = run(Schedule(seed, options, faults), HARDENED)

    check(report)
    assert report.coverage["transfers"] == len(faults)


@pytest.mark.parametrize("nodes", [3, 5])
def test_nothing_is_violated_when_living_leaders_are_reported_dead_and_replaced(nodes: int) -> None:
    resets = tuple(
        Fault(2.0 + 0.4 * step, "reset", LEADER, peer, 0.0) for step in range(20) for peer in range(nodes)
    )
    options = Options(nodes=nodes, seconds=10.5, latency=(0.0005, 0.01), kv_rate=20.0, is_late=True)
    report = run(Schedule(1, options, resets), HARDENED)

    check(report)
    assert report.coverage["leaders reported dead falsely"] > 0
    assert report.terms > 2


def test_without_faults_one_leader_serves_to_the_end() -> None:
    report = run(from_seed(1, seconds=SECONDS, kinds=()), HARDENED)

    check(report)
    assert report.terms == 1
    assert report.counts["settled"] >= report.acknowledged > 50


@pytest.mark.parametrize(
    ("kinds", "compact_entries", "wanted"),
    [
        (("compact", "isolate", "kill", "reset"), 20, {"snapshots installed", "late", "reads"}),
        # With frequent compaction, a snapshot usually replaces a divergent log before it can be truncated.
        (("isolate",), 10_000, {"truncations"}),
        (("transfer", "remove_node"), 20, {"transfers", "membership changes"}),
        (
            ("kill", "reset"),
            20,
            {f"leaders reported dead {how}" for how in ("truthfully", "falsely", "late")},
        ),
    ],
    ids=["snapshots", "truncations", "members", "probes"],
)
def test_runs_reach_the_required_coverage(
    kinds: tuple[str, ...], compact_entries: int, wanted: set[str]
) -> None:
    missing = set(wanted)
    for seed in SEEDS_TO_COVER:
        schedule = from_seed(seed, seconds=SECONDS, kinds=kinds)
        options = schedule.options._replace(
            nodes=3, rate=40.0, compact_entries=compact_entries, latency=(0.0005, 0.03), is_late=True
        )
        report = run(schedule._replace(options=options), HARDENED)
        check(report)
        missing -= set(report.coverage) | set(report.counts)
        if not missing:
            return
    assert not missing
