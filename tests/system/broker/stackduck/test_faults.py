"""The fault campaign in short; `make duckfaults` runs the long one."""

import random
import sys
from pathlib import Path

import pytest

from tests.system.broker.stackduck.faults import Campaign

KINDS = ("redis kill", "postgres kill", "broker kill")
"""A stop of either costs its time-outs beside."""
QUICK = (sys.executable, "-m", "tests.system.broker.stackduck.quick_broker", "EXPIRING")
"""The jobs of a broker that was killed come back after seconds, not minutes."""


@pytest.mark.timeout(900)
@pytest.mark.parametrize("with_redis", [True, False], ids=["redis", "postgres_only"])
async def test_no_acknowledged_job_is_lost_and_none_completed_twice(
    tmp_path: Path, with_redis: bool, campaign_seed: int
) -> None:

    campaign = Campaign(tmp_path, random.Random(campaign_seed), broker=QUICK, with_redis=with_redis)
    verdict = await campaign.run(1, kinds=KINDS if with_redis else KINDS[1:])

    assert verdict.acknowledged
    assert verdict.is_fine, verdict
