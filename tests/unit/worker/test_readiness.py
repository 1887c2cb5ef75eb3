"""The readiness of a supervised process across crashes and replacements."""

import pytest

from tq.worker.supervision.supervised import StatusReport
from tq.worker.supervision.supervisor import REPLACEMENT_TIMEOUT_S, Readiness

UNREGISTERED = StatusReport([], [], {}, wants_replacement=False, is_final=False)
REGISTERED = UNREGISTERED._replace(is_ready=True)
FAILED_TO_START = UNREGISTERED._replace(is_final=True)
SIGNALLED_AT_START = FAILED_TO_START._replace(wants_replacement=True)
RECYCLED = SIGNALLED_AT_START._replace(ended=[("job", 0, 1)])


def after_exit(last, readiness=None):
    readiness = readiness or Readiness()
    readiness.on_report(last, 0)
    readiness.on_exit(last)
    return readiness


def test_a_running_process_is_as_ready_as_its_last_report():
    readiness = Readiness()
    assert not readiness.is_ready(0)
    for report in (UNREGISTERED, REGISTERED, UNREGISTERED, REGISTERED):
        readiness.on_report(report, 0)
        assert readiness.is_ready(0) == readiness.is_ready(10 * REPLACEMENT_TIMEOUT_S) == report.is_ready


def test_a_recycled_process_stays_ready_for_a_limited_time_while_its_replacement_starts():
    readiness = after_exit(RECYCLED)
    readiness.on_report(UNREGISTERED, 1)
    assert readiness.is_ready(REPLACEMENT_TIMEOUT_S - 1)
    assert not readiness.is_ready(REPLACEMENT_TIMEOUT_S)


@pytest.mark.parametrize("last", [REGISTERED, UNREGISTERED, FAILED_TO_START, SIGNALLED_AT_START])
def test_any_other_exit_ends_readiness_at_once(last):
    assert not after_exit(last, after_exit(RECYCLED)).is_ready(0)
