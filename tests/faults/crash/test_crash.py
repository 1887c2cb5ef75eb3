"""The campaign's short form."""

from pathlib import Path

from tests.faults.crash.campaign import run

KILLS, ACKNOWLEDGED = 5, 100
SEED = 1


async def test_a_broker_killed_at_random_moments_keeps_all_it_acknowledged(tmp_path: Path) -> None:
    history = await run(tmp_path, kills=KILLS, seed=SEED, acknowledged=ACKNOWLEDGED)

    assert history.violations == []
    assert history.counts["kills"] >= KILLS
    assert len(history.acknowledged) >= ACKNOWLEDGED
    assert history.completed
    assert history.ordered
