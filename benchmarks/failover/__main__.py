"""Compare the pauses of senders and workers with those of the last release. Exits with 1 if a send fails."""

import argparse
import sys
from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

from benchmarks.failover import pauses
from benchmarks.failover.pauses import Pause
from benchmarks.failover.sides import TREE, measure_in_turns
from benchmarks.pages import table
from benchmarks.release import LAST_RELEASE
from lab.hosts.site import FORMS

SENDERS = {"Blocking sender": "blocking", "Async sender": "async", "Node sender": "node"}
WORKERS = {"Python worker": "python-worker", "Node worker": "node-worker"}


class Event(NamedTuple):
    """A fault, and the forms of address among which the longest pause counts."""

    title: str
    fault: str
    forms: Sequence[str]


EVENTS = (
    Event("Killed", "killed", FORMS),
    Event("Vanished, three addresses", "vanished", ["listed"]),
    Event("Vanished, one name", "vanished", ["one-name"]),
    Event("Vanished, one balanced address", "vanished", ["balanced"]),
    Event("Restarted in turn", "restarted", FORMS),
)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.failover", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--quick", dest="rounds", action="store_const", const=1, help="one round")
    results = measure_in_turns(pauses.__name__, parser.parse_args().rounds)
    old, new = (
        [[Pause(*each) for each in turn] for turn, _ in results[side]] for side in (LAST_RELEASE, TREE)
    )
    rows = [row for event in EVENTS for row in _rows(event, old, new)]
    print(table(("The leader is", "Who pauses", LAST_RELEASE, TREE, "ratio"), rows))
    failed = {side: sum(count for _, count in turns) for side, turns in results.items()}
    print(f"\nFailed sends: {failed[LAST_RELEASE]} with {LAST_RELEASE}, and {failed[TREE]} with {TREE}.")
    return 1 if failed[TREE] else 0


def _rows(event: Event, old: list[list[Pause]], new: list[list[Pause]]) -> Iterator[list[str]]:
    """A ratio divides the pauses of one round. Each cell has the median of the rounds, and their range."""
    for title, kinds in _programs(event):
        before = [_longest_s(turn, event, kinds) for turn in old]
        after = [_longest_s(turn, event, kinds) for turn in new]
        ratios = [ours / theirs for ours, theirs in zip(after, before, strict=True)]
        yield [event.title, title, _cell(before, " s"), _cell(after, " s"), _cell(ratios, "")]


def _programs(event: Event) -> Iterator[tuple[str, list[str]]]:
    if event.fault == "restarted":
        yield "The worst send in Python", ["blocking", "async"]
        yield "The worst send in Node", ["node"]
    else:
        yield from ((title, [kind]) for title, kind in SENDERS.items())
    yield from ((title, [kind]) for title, kind in WORKERS.items())
    if event.fault != "restarted" and "listed" in event.forms:
        yield "REST through a follower", ["rest"]


def _longest_s(turn: list[Pause], event: Event, kinds: list[str]) -> float:
    return max(
        each.seconds
        for each in turn
        if each.fault == event.fault and each.form in event.forms and each.kind in kinds
    )


def _cell(values: list[float], unit: str) -> str:
    spread = f" ({min(values):.2f} to {max(values):.2f})" if len(values) > 1 else ""
    return f"{median(values):.2f}{unit}{spread}"


if __name__ == "__main__":
    sys.exit(main())
