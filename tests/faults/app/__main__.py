"""Run the reference application under faults. Exits 1 on a violation, or if the run proves too little."""

import argparse
import random
import shutil
import sys
import tempfile
import time
from pathlib import Path

from lab.processes import stop_on_signals
from tests.faults.app.campaign import run
from tests.support.paths import ROOT

SCRATCH = ROOT / "build" / "chaos-app"


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests.faults.app", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5, help="how long to inject faults (5)")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(2**32))
    parser.add_argument(
        "--without-replay", action="store_true", help="workers forget handled failures, so the run must fail"
    )
    given = parser.parse_args()
    print(f"chaos-app: {given.minutes:g} minutes, seed {given.seed}", flush=True)
    SCRATCH.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(dir=SCRATCH))
    start = time.monotonic()

    def report(text: str) -> None:
        print(f"{time.monotonic() - start:7.1f} s  {text}", flush=True)

    with stop_on_signals():
        verdict = run(
            directory, given.seed, given.minutes * 60, report, replays_failures=not given.without_replay
        )
    print("\n| Evidence | Count |\n|---|---|")
    for name, times in verdict.evidence.items():
        print(f"| {name} | {times:,} |")
    print()
    for violation in verdict.violations:
        print(f"violated: {violation}")
    for name in verdict.missing:
        print(f"no evidence: {name}")
    if verdict.violations or verdict.missing:
        report(f"failed with seed {given.seed}; the ledger and the logs are in {directory}")
        return 1
    report("passed")
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
