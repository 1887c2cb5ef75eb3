"""Intervals of the background jobs. Brokers that share the stores should use the same `alive_ms`."""

from typing import NamedTuple


class Intervals(NamedTuple):
    """Durations in milliseconds.

    alive_ms: a broker silent this long is considered dead, and its jobs are requeued.
    sweep_ms: interval of the reaper.
    orphan_ms: a waiting row that is in no queue for this long is an orphan.
    orphans_every_ms: interval of the orphan scan, which reads every queue.
    """

    alive_ms: int = 15_000
    sweep_ms: int = 5_000
    orphan_ms: int = 30_000
    orphans_every_ms: int = 60_000

    @property
    def safe_ms(self) -> int:
        """Time after a heartbeat during which no other broker can consider this one dead."""
        return self.alive_ms // 2

    @property
    def heartbeat_ms(self) -> int:
        """Interval at which the liveness key is renewed."""
        return self.alive_ms // 5

    @property
    def grace_ms(self) -> int:
        """Time after a Redis outage before any broker is considered dead, since none could heartbeat."""
        return self.alive_ms + self.sweep_ms
