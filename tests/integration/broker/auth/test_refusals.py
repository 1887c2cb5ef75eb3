"""Repeated authentication failures are delayed, so key guessing does not slow other clients."""

from collections.abc import Callable

import pytest

from tests.integration.broker.auth.keyring import Verdicts, key, manual_access
from tq.broker.auth.api_keys import DELAYED_MAX, REFUSAL_DELAY_MS, REFUSALS_AT_ONCE
from tq.clock import ManualClock
from tq.errors import AuthenticationFailed


class Delays:
    """Records delayed callbacks for the test to run."""

    def __init__(self) -> None:
        self.scheduled: list[tuple[float, Callable[[], None]]] = []

    def __call__(self, seconds: float, callback: Callable[[], None]) -> None:
        self.scheduled.append((seconds, callback))


@pytest.mark.parametrize("token", ["", "no key", "wrong"], ids=["no key", "no possible key", "a wrong key"])
def test_repeated_refusals_are_delayed(token: str) -> None:
    clock, delays = ManualClock(), Delays()
    access, checks = manual_access(key("ops", "right"), clock=clock, later=delays)
    results: Verdicts = []
    for _ in range(REFUSALS_AT_ONCE + 2):
        access.authenticate(token, results.append, "10.0.0.7")
        checks.decide()

    assert len(results) == REFUSALS_AT_ONCE
    first, second = (seconds * 1000 for seconds, _ in delays.scheduled)
    assert REFUSAL_DELAY_MS <= first < second < 2 * REFUSAL_DELAY_MS, "delays must be spread out"
    for _, callback in delays.scheduled:
        callback()
    assert len(results) == REFUSALS_AT_ONCE + 2
    assert {type(each) for each in results} == {AuthenticationFailed}
    # No delay for other hosts, for a valid key, or for the same host after a pause.
    others: Verdicts = []
    access.authenticate(token, others.append, "10.0.0.8")
    access.authenticate("right", others.append, "10.0.0.7")
    checks.decide()
    clock.advance(2_000)
    access.authenticate(token, others.append, "10.0.0.7")
    assert len(others) == 3 and len(delays.scheduled) == 2


def test_delayed_refusals_are_bounded() -> None:
    delays = Delays()
    access, _ = manual_access(key("ops", "right"), later=delays)
    results: Verdicts = []
    for _ in range(REFUSALS_AT_ONCE + DELAYED_MAX + 1):
        access.authenticate("", results.append)

    assert len(delays.scheduled) == DELAYED_MAX
    assert len(results) == REFUSALS_AT_ONCE + 1
