"""Short background intervals for tests."""

from __future__ import annotations

from tq.broker.stackduck.backend.intervals import Intervals

PACE = Intervals(alive_ms=1_500, sweep_ms=300, orphan_ms=600, orphans_every_ms=300)
NO_ORPHANS = PACE._replace(orphan_ms=3_600_000)
