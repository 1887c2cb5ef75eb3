"""Cluster versions, and the rules that changed after the floor. See `DESIGN.md`.

A rule's constant is the first version in which it holds. The line below it is the old rule, which replay
still needs. Test a rule with `state.version >= RULE` or `state.version < RULE`.
"""

from tq.errors import Unsupported
from tq.version import CLUSTER_VERSION

BASE_VERSION = 1
"""The version of a log that has not raised it."""
SUPPORTED_VERSION = CLUSTER_VERSION
"""The highest version that this release can apply."""

# ---------------------------------------------------------------- version 9

TYPE_LIMITS_VERSION = 9
"""Before this version, `ChangeCapacity.type_limits` was ignored, so one task type could take all of a
session's slots.
"""
LONE_QUEUE_VERSION = 9
"""Before this version, a session's rotation among its queues advanced even while only one had tasks."""
AWAITED_RETRY_VERSION = 9
"""Before this version, `SettleItem.awaits_retry` was ignored."""
CLOSED_WAITS_VERSION = 9
"""Before this version, a sleep or call stayed among a run's open waits after the run had been told its
outcome.
"""
CANCELLED_WAIT_VERSION = 9
"""Before this version, a task that was cancelled in a warm wait was said to have been running."""
CALLED_OFF_VERSION = 9
"""Before this version, retrying a task also revived a cancelled workflow around it, and its cancelled
tasks.
"""
ATTEMPTED_CHILDREN_VERSION = 9
"""Before this version, a reason named an unfinished child only if its time to finish had run out, and nothing
below that child.
"""
HANDLED_FAILURES_VERSION = 9
"""Before this version, a dead letter still counted as a root cause after its caller had handled it."""
KEPT_TASKS_VERSION = 9
"""Before this version, retention or a purge could delete a task or result that another still needed."""
REFUSED_STEP_VERSION = 9
"""Before this version, a task got an error when its history was full, or when the task that it waited for had
been deleted.
"""
PARKED_RUNS_VERSION = 9
"""Before this version, the timeline forgot that a task had been parked, once it ran again."""
OLDEST_SIGNAL_VERSION = 9
"""Before this version, a wait kept its signal when new code added the name of an older one."""
HIDDEN_SECRETS_VERSION = 9
"""Before this version, a group's result had all of a failed member's saved exception, also the part that only
workers get.
"""
HELD_WORKERS_VERSION = 9
"""Before this version, a worker got tasks and their retries however many it failed."""
OTHER_TYPES_KEY_VERSION = 9
"""Before this version, a send was merged into a task of another type that held its unique key."""
ORDERED_DEBOUNCE_VERSION = 9
"""Before this version, a debounced task could run before, or during, the retry of an older one with its
key.
"""
LATE_OPTIONS_VERSION = 9
"""Before this version, a task that was waiting when its type was first declared got only the timeout and the
retries.
"""
SHARED_RESULTS_VERSION = 9
"""Before this version, each task that waited for another's result stored a copy of it, however large."""
DECLARED_DEFAULTS_VERSION = 9
"""Before this version, `Parameters.defaults` was not stored."""


def require_supported(version: int) -> None:
    """Raise Unsupported if this release cannot read data of the given cluster version."""
    if version > SUPPORTED_VERSION:
        raise Unsupported(
            f"the data is at cluster version {version}, but this release of tq supports up to"
            f" {SUPPORTED_VERSION}; upgrade this node"
        )
