"""Turn the engines' results into Markdown: the figures, and tq's targets."""

import platform
import subprocess
from collections.abc import Sequence
from importlib.metadata import version

from benchmarks.harness import ROOT, median
from benchmarks.pages import hardware, table
from benchmarks.peers.durable.engines import RESTATE, TQ, Engine
from benchmarks.peers.durable.trial import Results
from benchmarks.peers.durable.workloads import IN_FLIGHT, TURNS
from benchmarks.peers.figures import describe_rounds, format_figure

PAGE = ROOT / "docs/project/benchmarks.md"
BEGIN = "<!-- `make peers` writes the durable functions' results from here to the next comment. -->"
RATE = "functions_per_s"
TITLES = {
    RATE: f"Three-step functions a second, {IN_FLIGHT} in flight",
    "function_ms": "One such function, start to result, ms",
    "calls_s": f"A function that calls {TURNS:,} children in turn, s",
    "sleeps_s": f"{TURNS:,} turns of a step and a sleep of 1 ms, s",
    "message_ms": "A message and its answer, ms",
    "late_message_ms": "The 400th such message to one task, ms",
    "cold_message_ms": "A cold message, which replays the task, ms",
    "late_cold_message_ms": "The 400th cold message, ms",
}
GOALS = {
    "calls_s": 0.5,
    "sleeps_s": 0.67,
    "message_ms": 1.0,
    "late_message_ms": 0.7,
    "function_ms": 0.55,
    RATE: 2.2,
}
"""tq's figure divided by Restate's: at least this for the rate, and at most this for a time."""


def conditions(engines: Sequence[Engine], rounds: int) -> str:
    software = [f"Python {platform.python_version()}"]
    for engine in engines:
        software.append(f"{engine.package} {version(engine.package)}")
        if engine.find_server:
            software.append(subprocess.check_output((engine.find_server(), "--version"), text=True).strip())
    return f"Each figure is {describe_rounds(rounds)}. {hardware()}.\n{', '.join(software)}."


def results_table(results: Results) -> str:
    rows = [
        (
            title,
            *(
                format_figure(figures[name]) if name in figures else "not measured"
                for figures in results.values()
            ),
        )
        for name, title in TITLES.items()
    ]
    return table(("measure", *(engine.title for engine in results)), rows, align="--:")


def targets_table(results: Results) -> str:
    """Judge each goal. Needs the results of tq and of Restate."""
    header = ("measure", "tq's ratio to Restate (range of rounds)", "target", "verdict")
    return table(header, [_target_row(name, goal, results) for name, goal in GOALS.items()])


def _target_row(name: str, goal: float, results: Results) -> tuple[str, ...]:
    is_rate = name == RATE
    ours, theirs = results[TQ][name], results[RESTATE][name]
    ratio = median(ours) / median(theirs)
    by_round = [one / other for one, other in zip(ours, theirs, strict=True)]
    is_met = ratio >= goal if is_rate else ratio <= goal
    return (
        TITLES[name].removesuffix(", ms").removesuffix(", s"),
        f"{ratio:.2f} ({min(by_round):.2f} to {max(by_round):.2f})",
        f"at least {goal:g} times the rate" if is_rate else f"at most {goal:g} of the time",
        "met" if is_met else "missed",
    )
