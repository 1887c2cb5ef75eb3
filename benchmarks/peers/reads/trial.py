"""Run the engines in alternating rounds, and report the time of a read."""

from collections.abc import Sequence
from functools import partial

from benchmarks.harness import median
from benchmarks.pages import replace_generated, table
from benchmarks.peers.durable.engines import DBOS, RESTATE, TQ, Engine, serve_restate, serve_tq
from benchmarks.peers.durable.report import PAGE, conditions
from benchmarks.peers.durable.trial import Results, run_rounds
from benchmarks.peers.figures import format_figure

BEGIN = "<!-- `make peers` writes the reads' results from here to the next comment. -->"
PACKAGE = "benchmarks.peers.reads"
TQ_READER = TQ._replace(serve=partial(serve_tq, package=PACKAGE))
RESTATE_READER = RESTATE._replace(serve=partial(serve_restate, package=PACKAGE))
READERS = (TQ_READER, RESTATE_READER, DBOS)
RESTATE_RATIO_GOAL = 0.5


def compare_reads(engines: Sequence[Engine], rounds: int) -> None:
    """Print the times and the targets. Several rounds of all engines also write the times to the page."""
    results = run_rounds(engines, rounds, PACKAGE)
    rows = [
        (
            f"One read after {name}, ms",
            *(format_figure(each[name]) if name in each else "" for each in results.values()),
        )
        for name in dict.fromkeys(name for figures in results.values() for name in figures)
    ]
    figures = table(("measure", *(engine.title for engine in engines)), rows, align="--:")
    text = f"{conditions(engines, rounds)}\n\n{figures}"
    print(text)
    if len(engines) == len(READERS):
        print(f"\n{_targets(results)}")
        if rounds > 1:
            PAGE.write_text(replace_generated(PAGE.read_text(), BEGIN, text))


def _targets(results: Results) -> str:
    few_ms, many_ms = map(median, results[TQ_READER].values())
    (restate_ms,) = map(median, results[RESTATE_READER].values())
    verdict = "meets" if few_ms <= RESTATE_RATIO_GOAL * restate_ms else "misses"
    return (
        f"tq takes {few_ms / restate_ms:.2f} of Restate's time, which {verdict} the target of"
        f" {RESTATE_RATIO_GOAL:g}.\nWith many steps it takes {many_ms / few_ms:.2f} of its time with few;"
        " the target is the same time."
    )
