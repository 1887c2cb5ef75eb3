"""Compare tq's durable functions with other engines. A full run also updates docs/project/benchmarks.md."""

import argparse

from benchmarks.pages import replace_generated
from benchmarks.peers.durable import report
from benchmarks.peers.durable.engines import ENGINES, RESTATE, TQ
from benchmarks.peers.durable.trial import run_rounds
from benchmarks.peers.options import parse_arguments
from benchmarks.peers.reads.trial import READERS, compare_reads
from benchmarks.peers.transactions.trial import COMPARED, compare_transactions


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers.durable", description=__doc__)
    arguments = parse_arguments(parser, list(ENGINES))
    engines = [ENGINES[name] for name in arguments.names]
    conditions = report.conditions(engines, arguments.rounds)
    results = run_rounds(engines, arguments.rounds)
    text = f"{conditions}\n\n{report.results_table(results)}"
    print(text)
    if {TQ, RESTATE} <= set(engines):
        print(f"\n{report.targets_table(results)}")
    if len(engines) == len(ENGINES) and arguments.rounds > 1:
        report.PAGE.write_text(replace_generated(report.PAGE.read_text(), report.BEGIN, text))
    if set(COMPARED) <= set(engines):
        print()
        compare_transactions(COMPARED, arguments.rounds)
    if all(engine.name in arguments.names for engine in READERS):
        print()
        compare_reads(READERS, arguments.rounds)


if __name__ == "__main__":
    main()
