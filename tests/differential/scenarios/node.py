"""A Node program runs a worker, and its task or the worker is stopped."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from lab.processes import Process
from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.site import APPS, Site, fate_of
from tests.support.waiting import wait_until

TIMEOUT_S = 2
START_POLL_S = 0.02


@dataclass(frozen=True)
class NodeScenario(Scenario):
    """One task is sent, and a second one if the worker outlives the first.

    handler: "leaves a rejection" does not await a call that rejects, in a program that logs such rejections.
        The last two wait until they are stopped, and "runs on" then continues for a long time.
    stop: "SIGTERM" and "drain" stop the worker, and the others the task.
    afterwards: what the program does once its worker has stopped. "flush" takes 3 s, and "serve" is longer
        than any limit that a worker has had.
    """

    family = "node"
    count = 30

    handler: Literal["returns", "throws", "leaves a rejection", "obeys its signal", "runs on"]
    stop: Literal["none", "timeout", "forced cancel", "SIGTERM", "drain"]
    afterwards: Literal["nothing", "flush", "serve"]
    concurrency: Literal[1, 4]
    retries: Literal[0, 2]

    @property
    def is_waiting(self) -> bool:
        return self.handler in ("obeys its signal", "runs on")

    @property
    def stops_worker(self) -> bool:
        return self.stop in ("SIGTERM", "drain")

    @property
    def is_valid(self) -> bool:
        if self.stops_worker:
            has_simplest_options = self.concurrency == 1 and not self.retries  # neither has a part in it
            return has_simplest_options and (self.is_waiting or self.handler == "returns")
        if self.afterwards != "nothing" or (self.stop == "timeout" and self.retries):
            return False  # these only take longer
        return self.is_waiting == (self.stop != "none")


class NodeOutcome(NamedTuple):
    """What became of the task and of the program.

    rejections: how many the program's listener has logged.
    next_task: whether the second task ran "alone", or "beside" the first one's handler.
    has_program_finished: it got to the end of what it does after its worker has stopped.
    has_handler_finished: no call was cut short by the exit of the process.
    """

    fate: str
    calls: int
    rejections: int
    next_task: str | None
    has_program_finished: bool
    has_handler_finished: bool
    exit_code: int


def play(site: Site, scenarios: list[NodeScenario]) -> list[NodeOutcome]:
    (scenario,) = scenarios
    journal = site.journal(scenario)
    first, following = _declare_tasks(site, scenario)
    with site.starting:
        program = site.start(("node", str(APPS / "worker.mjs"), site.installation.node_sdk))
        wait_until(lambda: journal.read("loaded"), what=program.log_tail, every=START_POLL_S)
    handle = first.send()
    site.wait_for_record(scenario, "call")
    if scenario.stop == "forced cancel":
        handle.cancel(force=True)
    if not (scenario.stops_worker and scenario.is_waiting):
        site.wait_for_fate(scenario, handle)
    if not scenario.stops_worker:
        _run_next_task(site, scenario, following)
    _stop_worker(site, scenario, program)
    site.wait(scenario, "the exit of the program", lambda: not program.is_running)
    site.wait(scenario, "the end of the attempt", lambda: handle.status() != "in_progress")
    observation = NodeOutcome(
        fate=fate_of(handle) or handle.status(),
        calls=len(journal.read("call")),
        rejections=len(journal.read("rejection")),
        next_task=next(iter(journal.read("next task")), None),
        has_program_finished=bool(journal.read("program finished")),
        has_handler_finished=len(journal.read("call ended")) == len(journal.read("call")),
        exit_code=program.wait(),
    )
    return [observation]


def _declare_tasks(site: Site, scenario: NodeScenario) -> tuple[Any, Any]:
    app = site.create_app()
    timeout = TIMEOUT_S if scenario.stop == "timeout" else "10m"

    @app.external(name="first", max_retries=scenario.retries, retry=[0.01], timeout=timeout)
    def first() -> None: ...

    @app.external(name="following")
    def following() -> None: ...

    return first, following


def _run_next_task(site: Site, scenario: NodeScenario, following: Any) -> None:
    """Also wait for the first task's handler, so that the worker has none left when it stops."""
    journal = site.journal(scenario)
    if scenario.is_waiting:
        site.wait_for_record(scenario, "aborted")
    site.wait_for_fate(scenario, following.send())
    site.wait(scenario, "the handler", lambda: len(journal.read("call ended")) == len(journal.read("call")))


def _stop_worker(site: Site, scenario: NodeScenario, program: Process) -> None:
    if scenario.stop == "drain":
        site.client.drain_worker(scenario.name)
    else:
        program.terminate()
