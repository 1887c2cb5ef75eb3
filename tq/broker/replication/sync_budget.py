"""Decides whether the disk is fast enough for the event loop to wait for a sync."""

SYNC_NS_MAX = 1_000_000
"""The longest average sync that is done on the event loop."""
TOLERANCE_NS = 16_000_000
"""How far recent syncs may exceed SYNC_NS_MAX in total, so that a rare slow one changes nothing."""
DEBT_NS_MAX = 10_000_000_000


class SyncBudget:
    """Decides whether syncs may run on the event loop.

    Each sync adds its duration to a debt, and repays SYNC_NS_MAX.

    The longer a sync stalls, the longer the loop stays away: after one second, for a thousand fast syncs.
    A new disk starts in debt, so that it has to prove its speed on the disk thread.
    """

    def __init__(self) -> None:
        self._debt_ns = 2 * TOLERANCE_NS

    @property
    def is_disk_fast(self) -> bool:
        return self._debt_ns <= TOLERANCE_NS

    def record(self, duration_ns: int) -> None:
        debt_ns = self._debt_ns + duration_ns - SYNC_NS_MAX
        self._debt_ns = min(debt_ns, DEBT_NS_MAX) if debt_ns > 0 else 0
