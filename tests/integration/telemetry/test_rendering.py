"""A page that is rendered in slices."""

import pytest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from tq.broker.metrics.rendering import SLICE_SAMPLES, registry_of, render_in_slices
from tq.telemetry.metrics_server import page_for


@pytest.mark.parametrize("accept", ["", "application/openmetrics-text"])
async def test_it_equals_the_page_that_is_rendered_at_once(accept):
    histograms = HistogramMetricFamily("waits", "Two\nlines.", labels=["queue"])
    counters = CounterMetricFamily("tasks", "Tasks.", labels=["type"])
    for number in range(SLICE_SAMPLES + 1):
        histograms.add_metric([f"{number}\n# EOF\n"], [("1.0", 1), ("2.0", 2), ("+Inf", 3)], 4)
        counters.add_metric([str(number)], number)
    families = [GaugeMetricFamily("empty", "None."), histograms, counters, GaugeMetricFamily("up", "Up.", 1)]

    assert await render_in_slices(families, accept) == page_for(registry_of(families), accept)
