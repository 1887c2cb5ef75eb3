"""The accuracy of percentiles, the size of rows, and which changes of releases are deploys."""

import math
import random

import pytest

from tq.admin.output.history_tables import run_time
from tq.broker.engine.reporting.history.activity import ROW_BYTES_MAX, Activity, Tally
from tq.broker.engine.reporting.history.deploys import RESTART_MS, DeployLog
from tq.broker.engine.reporting.history.durations import UNKNOWN, Durations
from tq.model.limits import DEPLOYS_MAX, RELEASE_CHARS_MAX, RELEASES_MAX
from tq.model.parsing import duration_ms

MONTH_MS = 30 * 86_400_000
SHAPES = {
    "constant": lambda rng, scale: scale,
    "narrow": lambda rng, scale: scale * rng.uniform(1, 1.2),
    "exponential": lambda rng, scale: scale * rng.expovariate(1),
    "long tail": lambda rng, scale: scale * rng.lognormvariate(0, 2),
    "two peaks": lambda rng, scale: scale * rng.choice((1, 1_000)) * rng.uniform(1, 1.1),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_percentiles_of_merged_rows_are_close_to_the_exact_ones(shape):
    rng = random.Random(shape)
    for _ in range(150):
        scale = math.exp(rng.uniform(math.log(0.1), math.log(MONTH_MS / 10)))
        samples = [min(int(SHAPES[shape](rng, scale)), MONTH_MS) for _ in range(rng.choice((1, 2, 7, 300)))]
        parts, merged = [Tally() for _ in range(4)], Durations()
        for ms in samples:
            rng.choice(parts).runs.observe(ms)
        for part in parts:
            merged.merge(Tally.unpack(part.pack()).runs)
        samples.sort()

        assert merged.total_ms == sum(samples)
        for percent in (1, 50, 90, 99, 100):
            exact, found = samples[math.ceil(len(samples) * percent / 100) - 1], merged.percentile_ms(percent)
            assert samples[0] <= found <= samples[-1]
            assert abs(found - exact) <= 0.05 * exact
            printed = sum(duration_ms(part, "part") for part in run_time(found).split()) if found else 0
            assert abs(printed - exact) <= 0.1 * exact


def test_no_samples_have_no_percentile():
    assert Durations().percentile_ms(50) == Durations().mean_ms() == UNKNOWN


def test_a_row_is_bounded_and_loses_no_count_whatever_the_names():
    activity, wide = Activity(0), Tally()
    wide.completed = 2**40
    for power in range(400):
        wide.runs.observe(int(1.06**power), 2**12)
    for number in range(1_200):
        activity.of_type(f"{number}{'𝕏' * 250}").merge(wide)
        activity.of_release(f"{number:04}{'𝕏' * (RELEASE_CHARS_MAX - 4)}").add(2**40, 2**40)
    activity.total.merge(wide)
    activity.waits.merge(wide.runs)

    row = activity.pack()

    assert len(row) <= ROW_BYTES_MAX
    assert sum(tally.completed for tally in Activity.unpack(row).types.values()) == 1_200 * 2**40


def test_a_row_keeps_the_busiest_types():
    activity = Activity(0)
    for number in range(300):
        activity.of_type(f"type-{number}").completed = number

    assert set(Activity.unpack(activity.pack()).types) == {"other", *(f"type-{n}" for n in range(200, 300))}


@pytest.mark.parametrize(
    ("running", "deploys"),
    [
        pytest.param("a - a . - . a", "a", id="restarts"),
        pytest.param("a ab b", "a b", id="rolling deploy"),
        pytest.param("a - b - a", "a b <a", id="rollback after a stop"),
        pytest.param("a ab b ab a", "a b <a", id="quick rolling rollback"),
        pytest.param("a ab b . ab", "a b <a", id="late rollback, from its first worker"),
        pytest.param("a - b - a - b", "a b <a b", id="deployed again"),
        pytest.param("a ab b ab", "a b", id="the older of two restarts"),
        pytest.param("a ab a ab", "a b", id="the newer of two restarts"),
        pytest.param("a ab b ab a ab", "a b", id="both restart in turn"),
        pytest.param("a ab b - a ab", "a b", id="both restart together"),
        pytest.param("a ab a - . a", "a b", id="restart after a canary was removed"),
        pytest.param("a - b - c - a - a", "a b c <a", id="restart after a rollback"),
    ],
)
def test_only_new_releases_and_rollbacks_are_deploys(running, deploys):
    """Each word lists the releases that run; `-` is none, and `.` is a long pause."""
    log, now_ms = DeployLog(), 0
    for word in running.split():
        now_ms += RESTART_MS if word == "." else 1_000
        if word != ".":
            log.update(word.strip("-"), now_ms)
        log = DeployLog(log.pack())

    assert " ".join("<" * each.is_rollback + each.release for each in log.deploys) == deploys


def test_releases_and_deploys_are_bounded_and_a_running_release_is_kept():
    log = DeployLog()
    for number in range(300):
        log.update(["steady", str(number)], number)
    assert (len(log.releases), len(log.deploys)) == (RELEASES_MAX, DEPLOYS_MAX)
    assert {"steady", "299"} <= set(log.releases)

    log.update([f"at once {number}" for number in range(300)], 300)
    assert len(log.releases) == RELEASES_MAX
