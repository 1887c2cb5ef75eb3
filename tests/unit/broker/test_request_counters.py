"""Counters and the depth warning."""

import json
from io import StringIO

from tq.broker.metrics.request_counters import DEPTH_CALM, DEPTH_WARNING, RequestCounters
from tq.telemetry import logs


def test_depth_warning_repeats_only_after_the_depth_has_dropped() -> None:
    out = StringIO()
    logs.configure("warning", "json", out)
    counters = RequestCounters()

    for depth in (DEPTH_WARNING, DEPTH_WARNING + 1, DEPTH_WARNING + 2, DEPTH_CALM, DEPTH_WARNING + 3):
        counters.watch_depth(depth)
    assert _depths(out) == [DEPTH_WARNING + 1]

    for depth in (DEPTH_CALM - 1, DEPTH_WARNING + 4):
        counters.watch_depth(depth)
    assert _depths(out) == [DEPTH_WARNING + 1, DEPTH_WARNING + 4]


def _depths(out: StringIO) -> list[int]:
    lines = [json.loads(line) for line in out.getvalue().splitlines()]
    return [line["depth"] for line in lines if line["event"] == "depth_high"]
