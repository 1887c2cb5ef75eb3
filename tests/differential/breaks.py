"""What 0.5.0 changed for programs that worked on 0.4.0. The corpus must find each of them.

Each predicate takes a scenario, what it does on 0.4.0, and what it does on 0.5.0.
"""

from __future__ import annotations

from tests.differential.comparison import Change
from tests.differential.scenarios.deploys import DeployOutcome, DeployScenario
from tests.differential.scenarios.metrics import TASKS, MetricsOutcome, MetricsScenario
from tests.differential.scenarios.node import NodeOutcome, NodeScenario
from tests.differential.scenarios.offloading import OffloadOutcome, OffloadScenario
from tests.differential.scenarios.site import PARKED
from tests.differential.scenarios.subprocesses import SubprocessOutcome, SubprocessScenario

DEAD = "dead_letter"


def _parks_deliberate_error(scenario: DeployScenario, old: DeployOutcome, new: DeployOutcome) -> bool:
    return scenario.is_deliberate and scenario.changes_app and (old.fate, new.fate) == (DEAD, PARKED)


def _parks_after_upgrade(scenario: DeployScenario, old: DeployOutcome, new: DeployOutcome) -> bool:
    return scenario.deploy == "upgrade from 0.4.0" and (old.fate, new.fate) == (DEAD, PARKED)


def _parks_after_comment(scenario: DeployScenario, old: DeployOutcome, new: DeployOutcome) -> bool:
    is_intended = scenario.error in ("TimeoutError", "if_uncaught")
    return scenario.deploy == "comment" and is_intended and (old.fate, new.fate) == (DEAD, PARKED)


def _kills_shared_subprocess(
    scenario: SubprocessScenario, old: SubprocessOutcome, new: SubprocessOutcome
) -> bool:
    return scenario.use == "share" and (old.later_task, new.later_task) == ("completed", DEAD)


def _kills_during_clean_up(
    scenario: SubprocessScenario, old: SubprocessOutcome, new: SubprocessOutcome
) -> bool:
    return scenario.use == "terminate" and (old.subprocess, new.subprocess) == ("cleaned up", "ended")


def _kills_late_subprocess(
    scenario: SubprocessScenario, old: SubprocessOutcome, new: SubprocessOutcome
) -> bool:
    return scenario.use == "late" and (old.subprocess, new.subprocess) == ("finished", "ended")


def _kills_awaited_subprocess(
    scenario: SubprocessScenario, old: SubprocessOutcome, new: SubprocessOutcome
) -> bool:
    return scenario.use in ("wait", "read") and (old.subprocess, new.subprocess) == ("finished", "ended")


def _refuses_second_store(scenario: OffloadScenario, old: OffloadOutcome, new: OffloadOutcome) -> bool:
    is_second = scenario.earlier_store == "another" and scenario.trouble == "none"
    return is_second and (old.fate, new.fate) == ("completed", PARKED)


def _parks_for_expired_object(scenario: OffloadScenario, old: OffloadOutcome, new: OffloadOutcome) -> bool:
    return scenario.trouble == "expired" and (old.fate, new.fate) == (DEAD, PARKED)


def _refuses_deleted_store(scenario: OffloadScenario, old: OffloadOutcome, new: OffloadOutcome) -> bool:
    return scenario.trouble == "deleted" and old.fate == "completed" and new.fate in ("OffloadFailed", PARKED)


def _outlasts_timeout_in_outage(scenario: OffloadScenario, old: OffloadOutcome, new: OffloadOutcome) -> bool:
    return scenario.trouble == "down" and not scenario.retries and (old.fate, new.fate) == (DEAD, "completed")


def _fails_for_rejection(scenario: NodeScenario, old: NodeOutcome, new: NodeOutcome) -> bool:
    is_unheard = old.rejections > 0 and new.rejections == 0
    return scenario.handler == "leaves a rejection" and is_unheard and new.fate == DEAD


def _exits_before_flush(scenario: NodeScenario, old: NodeOutcome, new: NodeOutcome) -> bool:
    is_cut_short = old.has_program_finished and not new.has_program_finished
    return scenario.stop == "SIGTERM" and scenario.afterwards == "flush" and is_cut_short


def _exits_after_drain(scenario: NodeScenario, old: NodeOutcome, new: NodeOutcome) -> bool:
    return scenario.stop == "drain" and old.has_program_finished and not new.has_program_finished


def _exceeds_concurrency(scenario: NodeScenario, old: NodeOutcome, new: NodeOutcome) -> bool:
    return scenario.concurrency == 1 and (old.next_task, new.next_task) == ("alone", "beside")


def _counts_twice(scenario: MetricsScenario, old: MetricsOutcome, new: MetricsOutcome) -> bool:
    return scenario.served_by == "both" and old == (TASKS, None) and new == (TASKS, TASKS)


UNDONE_BREAKS = (
    Change(
        "an error that no_retry_on names parks a task after a deploy",
        "The task got no compensation and no on_error, and kept its ordered key.",
        ("fate", "effects"),
        _parks_deliberate_error,
        DeployScenario,
    ),
    Change(
        "an error parks a task after tq alone is upgraded",
        "The code that began the task was unknown, which counted as changed.",
        ("fate", "effects"),
        _parks_after_upgrade,
        DeployScenario,
    ),
    Change(
        "a stopped task's shared subprocess is killed",
        "Every later task that used the subprocess failed.",
        ("subprocess", "later_task"),
        _kills_shared_subprocess,
        SubprocessScenario,
    ),
    Change(
        "a subprocess that its task terminates is killed while it cleans up",
        "SIGKILL came 0.3 s after SIGTERM, so a lock that the subprocess held was not released.",
        ("subprocess",),
        _kills_during_clean_up,
        SubprocessScenario,
    ),
    Change(
        "a subprocess that a finally block starts is killed",
        "A clean-up that began after the stop had only 5 s.",
        ("subprocess",),
        _kills_late_subprocess,
        SubprocessScenario,
    ),
    Change(
        "a Node program exits before its flush after SIGTERM",
        "If a handler outlasted the drain, the process exited 1 s after its worker.",
        ("has_program_finished",),
        _exits_before_flush,
        NodeScenario,
    ),
    Change(
        "a Node program exits when an operator drains its worker",
        "If a handler outlasted the drain, the process exited although it had other work.",
        ("has_program_finished", "has_handler_finished"),
        _exits_after_drain,
        NodeScenario,
    ),
)
"""Later versions behave as 0.4.0 did."""

KEPT_BREAKS = (
    Change(
        "an intended error parks a task after a comment has changed",
        "Any change of the source counts as a deploy, also for a TimeoutError or an if_uncaught error.",
        ("fate", "effects"),
        _parks_after_comment,
        DeployScenario,
    ),
    Change(
        "the subprocess that a stopped task waits for is ended",
        "It used to finish its work, beside the task's retry.",
        ("subprocess",),
        _kills_awaited_subprocess,
        SubprocessScenario,
    ),
    Change(
        "a worker does not create a namespace's second directory store",
        "It cannot tell a second store from a wrong path, so it parks the task.",
        ("fate",),
        _refuses_second_store,
        OffloadScenario,
    ),
    Change(
        "an expired object parks its task",
        "While another store is on record, the object may be there. The task used to become a dead letter.",
        ("fate",),
        _parks_for_expired_object,
        OffloadScenario,
    ),
    Change(
        "a deleted directory store is not created again",
        "It looks like a volume that is not mounted, so sends fail and tasks park.",
        ("fate",),
        _refuses_deleted_store,
        OffloadScenario,
    ),
    Change(
        "a task without retries outlasts its timeout while its store is down",
        "The worker keeps the value and the slot until it can write. The task used to fail.",
        ("fate",),
        _outlasts_timeout_in_outage,
        OffloadScenario,
    ),
    Change(
        "a rejection that a Node handler does not await fails its task",
        "The handler is called again for each retry, and the program's own listener hears nothing.",
        ("fate", "calls", "rejections"),
        _fails_for_rejection,
        NodeScenario,
    ),
    Change(
        "a Node worker with one slot runs two handlers at once",
        "A handler that runs on after it was stopped loses its slot.",
        ("next_task",),
        _exceeds_concurrency,
        NodeScenario,
    ),
    Change(
        "an App's metrics are counted twice",
        "The worker's port serves them too, so scraping it and the App's own port doubles each sum.",
        ("worker_port",),
        _counts_twice,
        MetricsScenario,
    ),
)
"""The upgrade page lists them."""

BREAKS = (*UNDONE_BREAKS, *KEPT_BREAKS)
