"""The families of scenarios, and the corpus that a seed draws from them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from tests.differential.scenarios import cancels, deploys, metrics, node, offloading, scripts, subprocesses
from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.site import Site


class Family(NamedTuple):
    """A kind of scenario, and the class of what is observed of one.

    play: plays the scenarios of one group, and returns the outcome of each.
    """

    scenario: type[Scenario]
    outcome: type[Any]
    play: Callable[[Site, list[Any]], list[Any]]


# Those that wait longest come first, so that their workers start first.
FAMILIES = {
    each.scenario.family: each
    for each in (
        Family(subprocesses.SubprocessScenario, subprocesses.SubprocessOutcome, subprocesses.play),
        Family(node.NodeScenario, node.NodeOutcome, node.play),
        Family(cancels.CancelScenario, cancels.CancelOutcome, cancels.play),
        Family(deploys.DeployScenario, deploys.DeployOutcome, deploys.play),
        Family(offloading.OffloadScenario, offloading.OffloadOutcome, offloading.play),
        Family(metrics.MetricsScenario, metrics.MetricsOutcome, metrics.play),
        Family(scripts.ScriptScenario, scripts.ScriptOutcome, scripts.play),
    )
}


def generate_scenarios(seed: int) -> list[Scenario]:
    return [scenario for family in FAMILIES.values() for scenario in family.scenario.draw(seed)]
