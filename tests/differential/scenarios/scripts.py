"""A user's own tests and scripts, which need no worker. One run of pytest plays them all."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from typing import Literal, NamedTuple, Self
from xml.etree import ElementTree

from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.site import APPS, Site
from tests.support.waiting import DEADLINE_S


@dataclass(frozen=True)
class ScriptScenario(Scenario):
    """One test in `apps/scripts.py`."""

    family = "scripts"

    test: Literal["agent_retry", "stored_value", "zero_fraction", "last_time"]

    @property
    def group(self) -> str:
        return self.family

    @classmethod
    def draw(cls, seed: int) -> tuple[Self, ...]:
        return tuple(cls(number, test) for number, test in enumerate(cls.dimensions()["test"]))


class ScriptOutcome(NamedTuple):
    passes: bool


def play(site: Site, scenarios: list[ScriptScenario]) -> list[ScriptOutcome]:
    shutil.copy(APPS / "scripts.py", site.directory / "test_scripts.py")
    (site.directory / "pytest.ini").write_text("[pytest]\naddopts = -p tq.testing --junit-xml report.xml\n")
    command = (*site.installation.python, "-m", "pytest")
    with site.starting:
        run = site.start(command, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", PYTEST_ADDOPTS="", TZ="JST-9")
        run.wait(3 * DEADLINE_S)
    cases = ElementTree.parse(site.directory / "report.xml").iter("testcase")
    passed = {case.get("name") for case in cases if len(case) == 0}
    return [ScriptOutcome(f"test_{each.test}" in passed) for each in scenarios]
