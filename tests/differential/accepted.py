"""The intended differences between the last release and the tree. Any other fails the test.

Add a row only for a change that the changelog describes, and match no more than it alters. Each predicate
takes a program or a scenario, what it does on the release, and what it does on the tree. Empty the table when
a release is pinned.
"""

from __future__ import annotations

from collections import Counter

from tests.differential.comparison import Change
from tests.differential.scenarios.deploys import DeployOutcome, DeployScenario
from tests.differential.scenarios.node import NodeOutcome, NodeScenario
from tests.differential.scenarios.site import PARKED
from tests.differential.scenarios.subprocesses import SubprocessOutcome, SubprocessScenario


def _fails_instead_of_parking(scenario: DeployScenario, old: DeployOutcome, new: DeployOutcome) -> bool:
    """The only new effects are those that follow from a dead letter, once each."""
    consequences = {
        "refund": scenario.has_compensation,
        "on_error": scenario.has_on_error,
        "next task": scenario.is_ordered,
    }
    expected = Counter(old.effects) + Counter(effect for effect, is_due in consequences.items() if is_due)
    return (old.fate, new.fate) == (PARKED, "dead_letter") and Counter(new.effects) == expected


def _fails_for_deliberate_error(scenario: DeployScenario, old: DeployOutcome, new: DeployOutcome) -> bool:
    return scenario.is_deliberate and scenario.changes_app and _fails_instead_of_parking(scenario, old, new)


def _fails_after_upgrade(scenario: DeployScenario, old: DeployOutcome, new: DeployOutcome) -> bool:
    return scenario.deploy == "upgrade from 0.4.0" and _fails_instead_of_parking(scenario, old, new)


def _spares_shared_subprocess(
    scenario: SubprocessScenario, old: SubprocessOutcome, new: SubprocessOutcome
) -> bool:
    has_survived = (new.subprocess, new.later_task) == ("finished", "completed")
    return scenario.use == "share" and old.later_task == "dead_letter" and has_survived


def _lets_subprocess_clean_up(
    scenario: SubprocessScenario, old: SubprocessOutcome, new: SubprocessOutcome
) -> bool:
    is_signalled = scenario.use not in ("share", "late")
    return is_signalled and (old.subprocess, new.subprocess) == ("ended", "cleaned up")


def _spares_late_subprocess(
    scenario: SubprocessScenario, _old: SubprocessOutcome, new: SubprocessOutcome
) -> bool:
    return scenario.use == "late" and new.subprocess == "finished"


def _lets_program_flush(scenario: NodeScenario, _old: NodeOutcome, new: NodeOutcome) -> bool:
    is_stuck_at_sigterm = scenario.stop == "SIGTERM" and scenario.handler == "runs on"
    return is_stuck_at_sigterm and scenario.afterwards == "flush" and new.has_program_finished


def _goes_on_after_drain(scenario: NodeScenario, _old: NodeOutcome, new: NodeOutcome) -> bool:
    is_stuck_at_drain = scenario.stop == "drain" and scenario.handler == "runs on"
    return is_stuck_at_drain and new.has_program_finished and new.has_handler_finished


ACCEPTED: tuple[Change, ...] = (
    Change(
        "an error of the application's own class in no_retry_on fails a task after a deploy",
        "It is as deliberate as Fatal. Parking withheld the compensation, and blocked the ordered key.",
        ("fate", "effects"),
        _fails_for_deliberate_error,
        DeployScenario,
        documented="A deliberate error fails a durable task after a deploy",
    ),
    Change(
        "an error fails a task that a worker of 0.4.0 began",
        "That release did not record its code, and unknown code counted as changed.",
        ("fate", "effects"),
        _fails_after_upgrade,
        DeployScenario,
        documented="Upgrading tq does not count as a deploy",
    ),
    Change(
        "a subprocess with an open stdin outlives the stopped task that started it",
        "Libraries share such a subprocess, so ending it failed every later task.",
        ("subprocess", "later_task"),
        _spares_shared_subprocess,
        SubprocessScenario,
        documented="A subprocess that tasks share survives a stopped task",
    ),
    Change(
        "a subprocess finishes a clean-up of 2 s after SIGTERM",
        "SIGKILL followed after 0.3 s, so its locks stayed.",
        ("subprocess",),
        _lets_subprocess_clean_up,
        SubprocessScenario,
        documented="A stopped task's subprocess has 4 s to clean up",
    ),
    Change(
        "a subprocess that starts after the stop is left alone",
        "It may be the task's clean-up, which was ended after 5 s.",
        ("subprocess",),
        _spares_late_subprocess,
        SubprocessScenario,
        documented="A clean-up subprocess runs to its end",
    ),
    Change(
        "a Node program flushes after SIGTERM although a handler runs on",
        "The process exited 1 s after its worker had stopped.",
        ("has_program_finished",),
        _lets_program_flush,
        NodeScenario,
        documented="A Node program has 10 s to finish after its worker stops",
    ),
    Change(
        "a Node program and its handler go on after an operator's drain",
        "The process exited although it may have other work, such as a web server.",
        ("has_program_finished", "has_handler_finished"),
        _goes_on_after_drain,
        NodeScenario,
        documented="Draining a Node worker does not end its program",
    ),
)
