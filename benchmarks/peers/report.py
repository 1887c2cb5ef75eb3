"""Plan the comparison's trials, and turn their results into Markdown and a chart."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from benchmarks.harness import median
from benchmarks.pages import table
from benchmarks.peers import chart
from benchmarks.peers.figures import format_figure
from benchmarks.peers.systems import AUTO, RABBITMQ, SYSTEMS, TQ, System
from benchmarks.peers.trial import Trial
from benchmarks.peers.workloads import WORKLOADS

Results = Mapping[Trial, Sequence[float]]
BEGIN = "<!-- `make peers` writes everything from here to the next comment. -->"
LATENCY_NOTE = "For tq, send to start times a blocking `send` to a `def` task in a default worker's thread."
CHART_SERIES = ("default", "all cores", "tuned")
SINGLE_TASKS = {"send": "single sends a second", "latency": "ms from send to start"}
"""Measures that are taken only with default settings, and their titles."""
CLUSTERED = (TQ, RABBITMQ)
"""The systems whose single tasks are also measured on three nodes."""


def plan(systems: Sequence[System], workloads: Iterable[str]) -> list[Trial]:
    """Figures that are compared are measured close together."""
    drains = [
        _drain(system, settings, name)
        for name in workloads
        for system in systems
        for settings in system.settings
    ]
    singles = [Trial(system.name, measure) for measure in SINGLE_TASKS for system in systems]
    clustered = [
        Trial(system.name, measure, nodes=3) for measure in SINGLE_TASKS for system in _clustered(systems)
    ]
    return [*drains, *singles, *clustered]


def backlog_table(systems: Sequence[System], workloads: Sequence[str], results: Results) -> str:
    rows = [
        (
            system.title,
            settings,
            *(format_figure(results[_drain(system, settings, name)]) for name in workloads),
        )
        for system in systems
        for settings in system.settings
    ]
    return table(
        ("system", "worker's settings", *(f"{WORKLOADS[name]}, tasks/s" for name in workloads)), rows
    )


def single_tasks_table(systems: Sequence[System], results: Results) -> str:
    rows = [
        (
            system.title,
            str(nodes),
            *(format_figure(results[Trial(system.name, measure, nodes=nodes)]) for measure in SINGLE_TASKS),
        )
        for nodes, measured in ((1, systems), (3, _clustered(systems)))
        for system in measured
    ]
    return table(("system", "nodes", *SINGLE_TASKS.values()), rows)


def losses(systems: Sequence[System], workloads: Sequence[str], results: Results) -> str:
    """List the systems whose worst round beat tq's best, with like settings.

    tq on all cores meets the others' defaults.
    """
    others = [system for system in systems if system is not TQ]
    contests = {
        f"tasks with {WORKLOADS[name]}; tq's settings: {settings}": (
            _drain(TQ, settings, name),
            [_drain(system, "tuned" if settings == "tuned" else "default", name) for system in others],
        )
        for name in workloads
        for settings in TQ.settings
    }
    for measure, title in SINGLE_TASKS.items():
        contests[title] = (Trial(TQ.name, measure), [Trial(system.name, measure) for system in others])
        clustered = [Trial(system.name, measure, nodes=3) for system in _clustered(others)]
        contests[f"{title}, three nodes"] = (Trial(TQ.name, measure, nodes=3), clustered)
    rows = []
    for contest, (ours, theirs) in contests.items():
        our_speeds = _speeds(ours, results)
        faster = [
            f"{SYSTEMS[trial.system].title} ({_ratio(trial, ours, results):.2f})"
            for trial in theirs
            if min(_speeds(trial, results)) > max(our_speeds)
        ]
        if faster:
            rows.append((contest, "; ".join(faster)))
    if not rows:
        return "No system was faster than tq by more than the spread."
    return table(
        ("measure", "systems that beat tq in every round, and how many times as fast they are"), rows
    )


def settings_table(systems: Sequence[System]) -> str:
    rows = [
        (system.title, system.defaults, "<br>".join(_tuning(system)), system.guarantee) for system in systems
    ]
    settings = table(("system", "default worker", "tuned worker, for each kind of task", "guarantees"), rows)
    return f"{settings}\n\nFor tq, *all cores* means {AUTO.describe()}." if TQ in systems else settings


def draw_chart(systems: Sequence[System], results: Results) -> str:
    panels = {
        title: {
            system.title: {
                settings: median(results[_drain(system, settings, name)])
                for settings in CHART_SERIES
                if settings in system.settings
            }
            for system in systems
        }
        for name, title in WORKLOADS.items()
    }
    return chart.draw("Tasks finished per second; each panel has its own scale", CHART_SERIES, panels)


def _clustered(systems: Sequence[System]) -> list[System]:
    return [system for system in systems if system in CLUSTERED]


def _drain(system: System, settings: str, workload: str) -> Trial:
    return Trial(system.name, "drain", workload, system.workers(settings, workload))


def _speeds(trial: Trial, results: Results) -> list[float]:
    """The figures of its rounds, such that more is better."""
    return [1 / value if trial.measure == "latency" else value for value in results[trial]]


def _ratio(theirs: Trial, ours: Trial, results: Results) -> float:
    ratio = median(results[theirs]) / median(results[ours])
    return 1 / ratio if ours.measure == "latency" else ratio


def _tuning(system: System) -> Iterator[str]:
    for workers in dict.fromkeys(system.tuned.values()):
        titles = [WORKLOADS[name] for name, each in system.tuned.items() if each == workers]
        yield f"{', '.join(titles)}: {workers.describe()}"
