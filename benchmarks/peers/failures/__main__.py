"""Compare tq with RabbitMQ while nodes fail. Needs root. A full run updates docs/project/benchmarks.md."""

import argparse
import os
import resource
import sys
import time
from contextlib import closing
from pathlib import Path

from benchmarks.harness import SCRATCH
from benchmarks.pages import replace_generated
from benchmarks.peers.failures import report
from benchmarks.peers.failures.events import EVENTS
from benchmarks.peers.failures.results import Results
from benchmarks.peers.failures.systems import SYSTEMS
from benchmarks.peers.failures.trials import Runner, missing_trials
from benchmarks.peers.options import parse_arguments
from benchmarks.peers.rounds import prepare_environment
from lab import network_namespaces
from lab.processes import stop_on_signals

MODULE = "benchmarks.peers.failures"
ROUNDS = 3
"""The default, and the fewest that are published."""
OPEN_FILES = 65_536
RESULTS_FILE = "results.jsonl"


def main() -> None:
    arguments = _parse_arguments()
    if not network_namespaces.is_inside():
        _enter_namespaces()
    directory = (arguments.resume or SCRATCH / time.strftime("failures-%Y%m%d-%H%M%S")).resolve()
    directory.mkdir(exist_ok=True)
    print(f"The raw figures, ledgers and logs go to {directory}")
    results = Results(directory / RESULTS_FILE)
    conditions = report.conditions()
    wanted = ([SYSTEMS[name] for name in arguments.names], arguments.event or EVENTS, arguments.rounds)
    try:
        with stop_on_signals(), closing(Runner(directory, results)) as runner:
            for trial in missing_trials(results, *wanted):
                runner.run(trial)
    except KeyboardInterrupt:
        print("interrupted")
    caption = f"{report.describe_rounds(results)} {conditions}"
    text = f"{caption}\n\n{report.results_table(results)}\n\n{report.settings_table()}"
    print("", text, "", *report.verdicts(results), sep="\n")
    if any(missing_trials(results, *wanted)):
        sys.exit(f"Some trials are missing. To run only those, add --resume {directory}")
    is_full = not any(missing_trials(results, list(SYSTEMS.values()), EVENTS, arguments.rounds))
    if is_full and arguments.rounds >= ROUNDS:
        report.PAGE.write_text(replace_generated(report.PAGE.read_text(), report.BEGIN, text))
        print(f"Updated {report.PAGE}")


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {MODULE}", description=__doc__)
    parser.add_argument("--event", action="append", choices=EVENTS, help="measure only this; may be repeated")
    parser.add_argument("--resume", type=Path, metavar="DIRECTORY", help="add what an earlier run lacks")
    arguments = parse_arguments(parser, list(SYSTEMS), ROUNDS)
    if arguments.resume and not (arguments.resume / RESULTS_FILE).exists():
        parser.error(f"{arguments.resume} has no {RESULTS_FILE}")
    return arguments


def _enter_namespaces() -> None:
    """Run this program again in namespaces, whose processes the kernel ends when it exits."""
    if not network_namespaces.possible():
        sys.exit("This benchmark makes network namespaces. Run it as root, after `make hosts servers`.")
    prepare_environment()
    os.environ["PYTHONUNBUFFERED"] = "1"
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(OPEN_FILES, hard), hard))
    network_namespaces.enter(MODULE, sys.argv[1:])


if __name__ == "__main__":
    main()
