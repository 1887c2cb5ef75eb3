"""A running task is cancelled or times out, while another task waits for its concurrency limit."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import tq
from lab.processes import has_ended
from tests.differential.scenarios.apps.cancels import register
from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.site import Site

ASYNC_WORKERS = 2
"""Each runs one scenario at a time. If a stop is slow to reach a task, a worker replaces its event loop and
requeues every other task of that loop."""


@dataclass(frozen=True)
class CancelScenario(Scenario):
    """The first call of a task waits until the operator releases it. A later call returns at once.

    runs_on: the call also waits for that in a `finally` block, so a stop does not end it.
    shape: with "step", the call is a step that follows another step and its compensation.
    limit: what the task shares with the next one.
    """

    family = "cancels"
    count = 32

    executor: Literal["thread", "async", "process"]
    stop: Literal["none", "timeout", "cancel", "forced cancel"]
    runs_on: bool
    shape: Literal["plain", "step"]
    limit: Literal["none", "one at a time", "ordered"]
    retries: Literal[0, 1]

    @property
    def group(self) -> str:
        if self.executor == "async":
            return f"cancels-async-{self.number % ASYNC_WORKERS}"
        return f"cancels-{self.executor}"

    @property
    def is_stopped(self) -> bool:
        return self.stop in ("timeout", "forced cancel")

    @property
    def is_valid(self) -> bool:
        if self.runs_on and not self.is_stopped:
            return False
        if self.executor == "process" and (self.runs_on or self.retries or not self.is_stopped):
            return False  # a process is always ended, and starting one is slow
        if self.runs_on and self.limit != "none":
            # A retry or a compensation would race with the next task for the limit.
            return not (self.stop == "timeout" and self.retries) and self.shape == "plain"
        return True


class CancelOutcome(NamedTuple):
    """What became of the task, and of the one after it.

    cancel: the error of the operator's cancel, if any.
    next_task: whether it was "held" or "started" while the first call still ran. None if that had ended.
    """

    cancel: str | None
    fate: str
    effects: list[str]
    next_task: str | None


def play(site: Site, scenarios: list[CancelScenario]) -> list[CancelOutcome]:
    app = site.create_app()
    tasks = {each: register(app, each, site.journal(each)) for each in scenarios}
    site.install_code()
    site.start_worker()
    if scenarios[0].executor == "async":
        return [_play(site, each, tasks[each]) for each in scenarios]
    return site.play_each(lambda scenario: _play(site, scenario, tasks[scenario]))


def _play(site: Site, scenario: CancelScenario, tasks: Any) -> CancelOutcome:
    journal = site.journal(scenario)
    handle = tasks.first.send()
    site.wait_for_record(scenario, "ready")
    following = tasks.following.send()
    cancel = _cancel(scenario, handle)
    if scenario.is_stopped:
        site.wait(scenario, "the end of the attempt", lambda: handle.info().attempts[0].ended_ms)
    next_task = None
    if scenario.runs_on or not scenario.is_stopped:
        # A queue is FIFO, so once a later task without limits has run, only a limit can hold this one.
        site.wait_for_fate(scenario, tasks.unlimited.send())
        next_task = "held" if following.status() == "pending" else "started"
    if scenario.is_stopped:  # released any earlier, the call could finish its work before the stop arrives
        pid = journal.read("call")[0]
        site.wait(scenario, "the stop", lambda: journal.read("unwinding") or has_ended(pid))
    journal.record("released", True)
    fate = site.wait_for_fate(scenario, handle)
    if scenario.shape == "step" and fate != "completed":  # the broker sends it once the call has stopped
        site.wait(scenario, "the compensation", lambda: "undo" in journal.read("effect"))
    site.wait_for_empty_queue(scenario)
    return CancelOutcome(cancel, fate, sorted(journal.read("effect")), next_task)


def _cancel(scenario: CancelScenario, handle: Any) -> str | None:
    try:
        if scenario.stop in ("cancel", "forced cancel"):
            handle.cancel(force=scenario.stop == "forced cancel")
    except tq.TqError as error:
        return type(error).__name__
    return None
