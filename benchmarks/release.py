"""Compare submit, drain and step rates with another commit: `python -m benchmarks.release [COMMIT]`.

Each side runs its own broker, client, worker and benchmark code on the same installed libraries. The sides
alternate, so that drift in the machine's speed affects both.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.harness import ROOT, SCRATCH

LAST_RELEASE = "20dd497"
MEASURES = {
    "single": (("submit one at a time",), "rates_of(submit_single.measure(quick=True))"),
    "many": (("submit in batches", "submit, 256 in flight"), "rates_of(submit_many.measure(quick=True))"),
    "drain": (("drain, one worker",), "rates_of(drain.measure_one(quick=False))"),
    "steps": (("steps of 100 concurrent tasks",), "[step_rate()]"),
}
"""Name -> the titles of its first rates, and the call that measures them in either tree."""
ROUND_SECONDS_MAX = 600
ROUND = """
import json, time, uvloop
from benchmarks import drain, submit_many, submit_single

def rates_of(measure):
    return [row.measured for row in uvloop.run(measure)]

def step_rate(tasks=100, steps=200):
    from benchmarks.harness import lab
    from benchmarks.workflows.tasks import WAIT_S, count_to, serving

    with lab() as running, serving(running.directory, running.address):
        count_to.send(steps).result(WAIT_S)
        started_s = time.perf_counter()
        for handle in count_to.send_many([(steps,)] * tasks):
            assert handle.result(WAIT_S) == steps
        return tasks * steps / (time.perf_counter() - started_s)

rates = []
{calls}
print(json.dumps(rates))
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", default=LAST_RELEASE, help="baseline (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per side (default: %(default)s)")
    parser.add_argument("--only", choices=MEASURES, help="take one measure instead of all")
    arguments = parser.parse_args()
    chosen = [MEASURES[name] for name in ([arguments.only] if arguments.only else MEASURES)]
    calls = "\n".join(f"rates += {call}[:{len(titles)}]" for titles, call in chosen)
    SCRATCH.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        baseline = Path(directory)
        archive = subprocess.check_output(["git", "archive", arguments.commit], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=baseline, check=True)
        rates: dict[Path, list[list[float]]] = {baseline: [], ROOT: []}
        for number in range(arguments.rounds):
            for tree in (ROOT, baseline) if number % 2 else (baseline, ROOT):
                rates[tree].append(_run_round(tree, ROUND.format(calls=calls)))
    print(f"| per second | {arguments.commit} | this tree | median ratio | range |\n|---|---|---|---|---|")
    for column, name in enumerate(title for titles, _ in chosen for title in titles):
        old, new = ([row[column] for row in rates[tree]] for tree in (baseline, ROOT))
        ratios = [after / before for before, after in zip(old, new, strict=True)]
        print(
            f"| {name} | {median(old):,.0f} | {median(new):,.0f} | {median(ratios):.2f} "
            f"| {min(ratios):.2f} to {max(ratios):.2f} |"
        )


def _run_round(tree: Path, program: str) -> list[float]:
    environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, "-c", program]
    output = subprocess.check_output(command, cwd=tree, env=environment, timeout=ROUND_SECONDS_MAX)
    rates: list[float] = json.loads(output)
    return rates


if __name__ == "__main__":
    main()
