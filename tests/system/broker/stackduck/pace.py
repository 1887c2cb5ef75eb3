"""Short background intervals for tests."""

from tq.broker.stackduck.backend.intervals import Intervals

EXPIRING = Intervals(alive_ms=1_500, sweep_ms=300, orphan_ms=600, orphans_every_ms=300)
"""For a test that waits until a silent broker counts as dead. A slow machine can have the same effect."""


class _LongLife(Intervals):
    """Intervals in which a long `alive_ms` slows down neither the heartbeats nor the reaper."""

    @property
    def heartbeat_ms(self) -> int:
        return EXPIRING.heartbeat_ms

    @property
    def grace_ms(self) -> int:
        return EXPIRING.grace_ms


PACE = _LongLife(*EXPIRING)._replace(alive_ms=120_000)
"""As quick as EXPIRING, but no broker counts as dead because the machine has paused."""
NO_ORPHANS = PACE._replace(orphan_ms=3_600_000)
