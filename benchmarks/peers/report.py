"""Plan the comparison's trials, and turn their results into Markdown and a chart."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from benchmarks.harness import median
from benchmarks.pages import rounded, table
from benchmarks.peers import chart
from benchmarks.peers.systems import SETTINGS, TQ, System
from benchmarks.peers.trial import Trial
from benchmarks.peers.workloads import WORKLOADS

Results = Mapping[Trial, Sequence[float]]
BEGIN = "<!-- `make peers` writes everything from here to the next comment. -->"


def plan(systems: Sequence[System], workloads: Iterable[str]) -> list[Trial]:
    """Systems vary fastest, so that figures that are compared are measured close together."""
    drains = [
        _drain(system, settings, name) for name in workloads for settings in SETTINGS for system in systems
    ]
    return [*drains, *map(_send, systems)]


def results_table(systems: Sequence[System], workloads: Sequence[str], results: Results) -> str:
    rows = [
        (
            system.title,
            settings,
            *(_figure(results[_drain(system, settings, name)]) for name in workloads),
            _figure(results[_send(system)]) if settings == "default" else "",
        )
        for system in systems
        for settings in SETTINGS
    ]
    return table(("system", "settings", *(WORKLOADS[name] for name in workloads), "sent one at a time"), rows)


def losses(systems: Sequence[System], workloads: Sequence[str], results: Results) -> str:
    """List every figure that is higher than tq's with the same kind of settings."""
    contests = {
        f"{WORKLOADS[name]}, {settings}": {system.title: _drain(system, settings, name) for system in systems}
        for name in workloads
        for settings in SETTINGS
    }
    contests["sent one at a time"] = {system.title: _send(system) for system in systems}
    rows = []
    for contest, trials in contests.items():
        ours = median(results[trials[TQ.title]])
        ratios = {title: median(results[trial]) / ours for title, trial in trials.items()}
        if faster := [f"{title} ({ratio:.2f} times)" for title, ratio in ratios.items() if ratio > 1]:
            rows.append((contest, "; ".join(faster)))
    return table(("measure", "faster than tq"), rows) if rows else "No system was faster than tq in this run."


def settings_table(systems: Sequence[System]) -> str:
    rows = [
        (system.title, system.defaults, "<br>".join(_tuning(system)), system.guarantee) for system in systems
    ]
    return table(("system", "default", "tuned", "guarantees"), rows)


def draw_chart(systems: Sequence[System], results: Results) -> str:
    panels = {
        title: {
            system.title: [median(results[_drain(system, settings, name)]) for settings in SETTINGS]
            for system in systems
        }
        for name, title in WORKLOADS.items()
    }
    return chart.draw("Tasks finished per second; each panel has its own scale", SETTINGS, panels)


def _drain(system: System, settings: str, workload: str) -> Trial:
    return Trial(system.name, "drain", workload, system.workers(settings, workload))


def _send(system: System) -> Trial:
    return Trial(system.name, "send")


def _tuning(system: System) -> Iterator[str]:
    for workers in dict.fromkeys(system.tuned.values()):
        titles = [WORKLOADS[name] for name, each in system.tuned.items() if each == workers]
        yield f"{', '.join(titles)}: {workers.describe()}"


def _figure(values: Sequence[float]) -> str:
    middle = median(values)
    spread = max(abs(value - middle) for value in values) / middle
    return f"{rounded(middle)} ±{spread:.0%}" if len(values) > 1 else rounded(middle)
