"""A durable task waits for a signal while its worker is replaced, and its next run may raise an error."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from lab.processes import Process
from tests.differential.scenarios.apps.deploys import register
from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.site import PARKED, Site


@dataclass(frozen=True)
class DeployScenario(Scenario):
    """An order is charged, reserved, and shipped after a signal.

    deploy: what differs for the second worker. "comment" and "new step" change its code.
        In an upgrade the first worker is of that release, and otherwise both run the version under test.
    error: what the task raises at `place` in every run after the deploy.
    is_not_retried: `no_retry_on` lists the error's class.
    is_ordered: a second task waits for its ordered key.
    ending: what the operator sends to the waiting task after the deploy.
    """

    family = "deploys"
    count = 120

    deploy: Literal[
        "restart",
        "release label",
        "comment",
        "new step",
        "upgrade from 0.4.0",
        "upgrade from the last release",
    ]
    executor: Literal["thread", "async"]
    error: Literal["none", "own class", "TimeoutError", "AttributeError", "Fatal", "if_uncaught"]
    place: Literal["first line", "between steps", "after the wait"]
    is_not_retried: bool
    retries: Literal[0, 2]
    has_compensation: bool
    has_on_error: bool
    is_ordered: bool
    ending: Literal["signal", "cancel"]

    @property
    def group(self) -> str:
        return re.sub(r"\W", "-", f"deploys {self.deploy}")

    @property
    def changes_app(self) -> bool:
        return self.deploy in ("release label", "comment", "new step")

    @property
    def is_deliberate(self) -> bool:
        """Whether the error is of the application's own class, which `no_retry_on` names."""
        return self.error == "own class" and self.is_not_retried

    @property
    def is_valid(self) -> bool:
        return self.ending == "signal" or self.error == "none"  # a cancelled task does not run again


class DeployOutcome(NamedTuple):
    """effects: of steps, the compensation, the error handler and the key's next task, in sorted order."""

    fate: str
    effects: list[str]


def play(site: Site, scenarios: list[DeployScenario]) -> list[DeployOutcome]:
    deploy = scenarios[0].deploy
    app = site.create_app()
    tasks = {each: register(app, each, site.journal(each)) for each in scenarios}
    site.install_code()
    worker = _start_first_worker(site, deploy)
    site.play_each(lambda scenario: _begin(site, scenario, tasks[scenario]))
    worker.stop()  # its drain lets each run reach the wait
    _start_second_worker(site, deploy)
    return site.play_each(lambda scenario: _finish(site, scenario, app))


def _start_first_worker(site: Site, deploy: str) -> Process:
    if deploy in site.installation.earlier_pythons:
        return site.start_worker(python=site.installation.earlier_pythons[deploy])
    if deploy == "release label":
        return site.start_worker("--release", "v1")
    return site.start_worker()


def _start_second_worker(site: Site, deploy: str) -> Process:
    if deploy == "release label":
        return site.start_worker("--release", "v2")
    if deploy == "comment":
        with (site.directory / "main.py").open("a") as file:
            file.write("# A comment in a file without tasks.\n")
    elif deploy == "new step":
        path = site.directory / "tasks.py"
        path.write_text(path.read_text().replace("CHECKS_STOCK = False", "CHECKS_STOCK = True"))
    return site.start_worker()


def _begin(site: Site, scenario: DeployScenario, tasks: Any) -> None:
    flow = tasks.order.s()
    if scenario.has_on_error:
        flow = flow.on_error(tasks.alert.s())
    flow.send()
    task_id = site.wait_for_record(scenario, "waiting")
    site.wait(scenario, "the wait", lambda: site.client.get_task(task_id).status != "in_progress")
    if scenario.is_ordered:
        tasks.next_order.send()


def _finish(site: Site, scenario: DeployScenario, app: Any) -> DeployOutcome:
    journal = site.journal(scenario)
    journal.record("deployed", True)
    handle = app.handle(journal.read("waiting")[0])
    if scenario.ending == "signal":
        handle.signal("paid")
    else:
        handle.cancel()
    fate = site.wait_for_fate(scenario, handle)
    if fate != PARKED:
        site.wait_for_empty_queue(scenario)
    return DeployOutcome(fate, sorted(journal.read("effect")))
