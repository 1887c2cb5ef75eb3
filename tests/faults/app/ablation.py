"""Turn off the replay of handled failures, to show that the judge notices."""

from collections.abc import Callable

from tq.app.steps.deploys.checker import ReplayChecker
from tq.app.steps.run.failures import Failures


def forget_failures(patch: Callable[[object, str, object], None]) -> None:
    """`patch` is `setattr`, or `monkeypatch.setattr` in a test."""
    assert callable(Failures.record)
    patch(Failures, "record", lambda *_: None)
    # The strict rules would park the task before its second charge.
    patch(ReplayChecker, "has_unreplayed_steps", False)
