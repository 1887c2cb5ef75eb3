"""The durable comparison's checks of results, and its tables."""

import asyncio

import pytest

from benchmarks.pages import replace_generated
from benchmarks.peers.durable import measures, report
from benchmarks.peers.durable.engines import DBOS, RESTATE, TEMPORAL, TQ
from benchmarks.peers.durable.workloads import Caller, increment
from tests.support.paths import ROOT

RESULTS = {
    TQ: {
        "functions_per_s": [1600],
        "function_ms": [4],
        "message_ms": [9],
        "late_message_ms": [7],
        "late_cold_message_ms": [7],
        "calls_s": [3],
        "sleeps_s": [3],
    },
    RESTATE: {
        "functions_per_s": [400],
        "function_ms": [12],
        "message_ms": [10],
        "late_message_ms": [14],
        "calls_s": [6],
        "sleeps_s": [4],
    },
    DBOS: {"functions_per_s": [200], "function_ms": [10], "message_ms": [30]},
    TEMPORAL: {"functions_per_s": [9000], "function_ms": [1], "message_ms": [1]},
}


async def start_forgetful_counter(messages):
    async def ask(number):
        return number

    return ask


def test_a_function_that_skips_steps_fails_the_run():
    with pytest.raises(measures.WrongResult, match="1 instead of 3"):
        asyncio.run(measures.time_function_ms(Caller(increment, start_forgetful_counter), 0))


def test_a_wrong_answer_fails_the_run_even_if_the_message_is_not_timed():
    with pytest.raises(measures.WrongResult, match="2 instead of 3"):
        asyncio.run(measures.time_messages_ms(start_forgetful_counter, measures.LATE_MESSAGES))


def test_each_target_is_judged_against_restate():
    rows = [line.strip("| ").split(" | ") for line in report.targets_table(RESULTS).splitlines()[2:]]

    assert [(ratio.split()[0], verdict) for _, ratio, _, verdict in rows] == [
        ("0.50", "met"),
        ("0.75", "missed"),
        ("0.90", "met"),
        ("0.50", "met"),
        ("0.33", "met"),
        ("4.00", "met"),
    ]


def test_the_page_states_no_target():
    assert "target" not in report.PAGE.read_text()


def test_a_measure_that_only_tq_has_says_that_the_others_were_not_measured():
    assert report.results_table(RESULTS).endswith("| 7.0 | not measured | not measured | not measured |")


def test_a_run_keeps_the_task_queues_results_on_the_page():
    updated = replace_generated(
        (ROOT / "docs/project/benchmarks.md").read_text(), report.BEGIN, "new figures"
    )

    assert updated.index("| Celery | default |") < updated.index("new figures")
