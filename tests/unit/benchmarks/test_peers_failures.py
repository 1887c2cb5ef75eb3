"""What the comparison of failures counts, which trials it runs, and what it reports."""

import math

import pytest

from benchmarks.pages import replace_generated
from benchmarks.peers.failures import report
from benchmarks.peers.failures.events import EVENTS
from benchmarks.peers.failures.ledger import Entry, Ledger, longest_pause_s, processes_with, summarize
from benchmarks.peers.failures.results import Results
from benchmarks.peers.failures.systems import SYSTEMS
from benchmarks.peers.failures.trials import missing_trials
from benchmarks.peers.failures.workload import keep_sending, run_task


def send(task, began_s=0, ended_s=0, outcome="sent", sender="a"):
    return [Entry("sending", task, sender, began_s), Entry(outcome, task, sender, ended_s)]


def figures(**changed):
    return summarize([], 0) | changed


@pytest.fixture
def results(tmp_path):
    return Results(tmp_path / "results")


@pytest.fixture
def ledger(tmp_path):
    (tmp_path / "trial").mkdir()
    ledger = Ledger(tmp_path / "trial")
    ledger.release_flag.touch()
    ledger.stop_flag.touch()
    return ledger


def test_neither_a_failed_send_nor_another_sender_ends_a_pause():
    entries = [*send("1", 10, 14, "failed"), *send("2", 14, 15, sender="b"), *send("3", 15, 17)]

    assert longest_pause_s(entries, 0) == 7


def test_a_pause_counts_only_if_it_ends_after_the_fault():
    assert longest_pause_s([*send("1", 0, 8), *send("2", 9, 12), *send("3", 12, 13)], 10) == 3


def test_a_send_that_never_returns_is_reported_as_over_the_bound(results):
    results.add("vanish", "rabbitmq", summarize([*send("1"), Entry("sending", "2", "a", 1)], 0))

    assert "| Longest pause of a sender | not measured | not measured | over 60 s |" in report.results_table(
        results
    )


def test_a_task_is_lost_if_it_was_accepted_and_never_finished():
    entries = [*send("done"), *send("begun"), *send("gone"), *send("refused", outcome="failed")]
    entries += [Entry("started", task, "w", 1) for task in ("done", "begun")]
    entries += [Entry("finished", "done", "w", 2)]

    counts = summarize(entries, 0)

    assert [counts[name] for name in ("sends", "failed", "accepted", "lost")] == [4, 1, 3, 2]


def test_each_worker_has_one_long_task_and_a_repeated_task_counts_once(ledger):
    for worker, tasks in {"a": "1345", "b": "21134"}.items():
        for task in tasks:
            run_task(f"trial/{task}", ledger, worker)

    assert summarize(ledger.read(), 0) == figures(long=2, long_repeated=1, short=3, short_repeated=2)


def test_a_task_of_an_earlier_trial_is_ignored(ledger):
    run_task("earlier/1", ledger, "a")

    assert ledger.read() == []


def test_a_stopped_sender_goes_on_until_a_task_is_accepted(ledger):
    def refuse_first(task):
        if task.endswith("/0"):
            raise ConnectionError

    keep_sending(refuse_first, ledger, "a")

    assert [entry.kind for entry in ledger.read()] == ["sending", "failed", "sending", "sent"]


def test_a_late_reply_to_an_earlier_send_is_no_sign_of_recovery():
    assert processes_with("sent", [*send("1", 9, 11), *send("2", 11, 12, sender="b")], 10) == {"b"}


def test_the_table_has_median_times_and_total_counts(results):
    for pause_s, lost in ((3, 1), (math.inf, 0), (1, 2)):
        results.add("kill", "celery-tq", figures(pause_s=pause_s, lost=lost, accepted=500))

    table = report.results_table(results)

    assert "| Longest pause of a sender | not measured | 3.0 s (1.0 s to over 60 s) |" in table
    assert "| The leader is killed | Lost tasks | not measured | 3 of 1,500 | not measured |" in table
    assert "vanishes" not in table
    assert "the median of 3 rounds" in report.describe_rounds(results)


def test_a_trial_that_broke_down_is_named_and_still_missing(results):
    results.add_error("kill", "tq", "a node did not start")

    assert report.results_table(results).endswith("gave no figures: kill on tq.")
    assert any(missing_trials(results, [SYSTEMS["tq"]], ["kill"], 1))


def test_a_resumed_run_has_only_the_missing_trials_and_the_brokers_alternate(results):
    for event, system in (("kill", "tq"), ("kill", "rabbitmq"), ("fleet", "rabbitmq"), ("fleet", "rabbitmq")):
        results.add(event, system, {})

    trials = missing_trials(results, list(SYSTEMS.values()), ["kill", "fleet"], 2)

    assert [(each.round, each.event, *(system.name for system in each.systems)) for each in trials] == [
        (1, "kill", "celery-tq"),
        (1, "fleet", "tq"),
        (2, "kill", "rabbitmq"),
        (2, "kill", "tq", "celery-tq"),
        (2, "fleet", "tq"),
    ]


def test_the_target_is_half_of_rabbitmqs_pause_which_counts_up_to_the_bound(results):
    for system, pause_s in {"tq": 30, "celery-tq": 31, "rabbitmq": math.inf}.items():
        assert report.verdicts(results) == []
        results.add("vanish", system, figures(pause_s=pause_s))

    assert [line.split()[-1] for line in report.verdicts(results)] == ["met.", "missed."]


@pytest.mark.parametrize(("event", "verdict"), [("kill", "missed."), ("restart", "met.")])
def test_a_kill_needs_half_of_rabbitmqs_pause_and_a_restart_only_a_shorter_one(results, event, verdict):
    results.add(event, "tq", figures(pause_s=0.2))
    results.add(event, "rabbitmq", figures(pause_s=0.3))

    assert [line.split()[-1] for line in report.verdicts(results)] == [verdict]


def test_more_failed_sends_than_rabbitmq_has_miss_the_target(results):
    results.add("kill", "tq", figures(pause_s=0.1, failed=2))
    results.add("kill", "rabbitmq", figures(pause_s=0.3, failed=1))

    assert [line.split()[-1] for line in report.verdicts(results)] == ["met.", "missed."]


def test_every_event_has_rows_and_the_page_has_a_place_for_them():
    page = replace_generated(report.PAGE.read_text(), report.BEGIN, report.settings_table())

    assert tuple(report.ROWS) == EVENTS
    assert page.index("`confirm_publish = True`") < page.index("## Speed of durable functions")
