"""A task has a large value, and something may be wrong with the directory that stores such values."""

from __future__ import annotations

import shutil
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

import tq
from tests.differential.scenarios.apps.offloading import LARGE, TIMEOUT_S, register
from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.site import Site, fate_of

OUTAGE_S = 3 * TIMEOUT_S
"""How long a store stays down after the task has produced its value."""


@dataclass(frozen=True)
class OffloadScenario(Scenario):
    """One task is sent, and then its worker starts.

    value: which of the task's values is large.
    earlier_store: where the namespace has offloaded a value before.
    trouble: a store is "deleted" before the send. The other troubles begin after it.
        "expired": its objects are deleted, as the manual's `find` command does.
        "wrong path": the worker has another directory than the sender.
        "down": a file is in the directory's place for a while.
    """

    family = "offloading"
    count = 16

    value: Literal["argument", "result", "step"]
    earlier_store: Literal["none", "the same", "another"]
    trouble: Literal["none", "deleted", "expired", "wrong path", "down"]
    retries: Literal[0, 1]

    @property
    def is_valid(self) -> bool:
        may_write = self.earlier_store != "another" and self.trouble in ("none", "down")
        if self.value != "argument" and not (may_write or self.retries):
            return False  # the worker may keep trying for an hour
        if self.trouble == "deleted":
            return self.earlier_store == "the same"
        return self.trouble != "expired" or self.value == "argument"


class OffloadOutcome(NamedTuple):
    """What became of the task.

    fate: that of the task, or the error of its send.
    result: whether the sender could read the result of a completed task, or the error.
    """

    fate: str
    calls: int
    result: str | None


def play(site: Site, scenarios: list[OffloadScenario]) -> list[OffloadOutcome]:
    (scenario,) = scenarios
    store = site.directory / "values"
    if scenario.earlier_store != "none":
        _use_store(site, store if scenario.earlier_store == "the same" else site.directory / "other-values")
    if scenario.trouble == "deleted":
        shutil.rmtree(store)
    task = register(site.create_app(offload=tq.Offload(store.as_uri())), scenario, site.journal(scenario))
    try:
        handle = task.send(LARGE if scenario.value == "argument" else b"")
    except tq.OffloadFailed as error:
        return [OffloadOutcome(type(error).__name__, 0, None)]
    fate = _run(site, scenario, store, handle)
    calls = len(site.journal(scenario).read("call"))
    return [OffloadOutcome(fate, calls, _read_result(handle) if fate == "completed" else None)]


def _use_store(site: Site, store: Path) -> None:
    """Send a large value from another App, to a queue that has no worker."""

    @site.create_app(offload=tq.Offload(store.as_uri())).task(name="archive", queue="archive")
    def archive(value: bytes) -> None:
        pass

    archive.send(LARGE.upper())


def _run(site: Site, scenario: OffloadScenario, store: Path, handle: Any) -> str:
    site.install_code()
    if scenario.trouble == "down":
        return _run_through_outage(site, scenario, store, handle)
    if scenario.trouble == "expired":
        for path in list(store.rglob("*")):
            if path.is_file():
                path.unlink()
    elif scenario.trouble == "wrong path":
        store = site.directory / "mistyped"
    site.start_worker(STORE_URL=store.as_uri())
    return site.wait_for_fate(scenario, handle)


def _run_through_outage(site: Site, scenario: OffloadScenario, store: Path, handle: Any) -> str:
    hidden = site.directory / "hidden"
    if store.exists():
        store.rename(hidden)
    store.touch()
    site.start_worker(STORE_URL=store.as_uri())

    def has_outage_lasted() -> bool:
        calls = site.journal(scenario).read("call")
        return bool(calls) and time.monotonic() > calls[0] + OUTAGE_S

    site.wait(scenario, "the outage", lambda: fate_of(handle) or has_outage_lasted())
    if fate := fate_of(handle):
        return fate
    store.unlink()
    if hidden.exists():
        hidden.rename(store)
    return site.wait_for_fate(scenario, handle)


def _read_result(handle: Any) -> str:
    try:
        return "read" if handle.result() in (LARGE, len(LARGE)) else "wrong"
    except tq.OffloadFailed as error:
        return type(error).__name__
