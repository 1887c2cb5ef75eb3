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

# ---------------------------------------------------------------- version 8

KEPT_START_TIME_VERSION = 8
"""A manual retry dropped the start time of a member or a dependent, even if that was still ahead."""
HANDLER_AFTER_GROUP_VERSION = 8
"""A failed group did not send the error handler of the member after it."""
HANDLER_EXPIRY_VERSION = 8
"""An error handler's expiry counted from the send of its workflow."""
MERGED_EXPIRY_VERSION = 8
"""A send that a unique key merged into a task left that task's expiry as it was."""
UNSTARTED_FREES_KEY_VERSION = 8
"""A task that expired or was cancelled before it started held its unique key for its whole TTL."""
DEPLOY_PARKING_VERSION = 8
"""`OpenSession.parks_on_deploys` was ignored, and a task did not note that its code had changed."""
QUEUE_ORDER_VERSION = 8
"""`OpenSession.queue_order` was ignored, so a session without weights got the oldest task."""
CANCELLED_RUNS_VERSION = 8
"""A session forgot a cancelled attempt that its worker had abandoned, unless that held a key."""
SLEEP_REASON_VERSION = 8
"""A sleep did not keep its `AwaitStep.rejection`."""
SAVED_EXCEPTION_VERSION = 8
"""A dead letter had no row for its exception."""
NEWER_DEPENDENCY_VERSION = 8
"""The child of a call could depend only on tasks that are older than its outermost caller."""
LARGE_RESULTS_VERSION = 8
"""A passed result above 8 MiB failed its task or group, and its receiver could have 1 MiB of its own."""
FAILURE_COUNTS_VERSION = 8
"""A new chain or group did not count its failed tasks."""
TIMEOUT_GRACE_VERSION = 8
"""A call that timed out cancelled a running child at once, even if the call had a compensation."""
OPEN_CALLS_VERSION = 8
"""Continuing as new cancelled the child of an open call at once, and dropped its compensation."""
MERGED_OVERRIDE_VERSION = 8
"""`SetOverride` replaced the whole override, also the values that it did not name."""
KEPT_TOKENS_VERSION = 8
"""A key whose burst fell had to repay all the starts that its old burst had allowed."""


def require_supported(version: int) -> None:
    """Raise Unsupported if this release cannot read data of the given cluster version."""
    if version > SUPPORTED_VERSION:
        raise Unsupported(
            f"the data is at cluster version {version}, but this release of tq supports up to"
            f" {SUPPORTED_VERSION}; upgrade this node"
        )
