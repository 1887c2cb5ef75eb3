"""Compare `once.step` with DBOS's transactions. A full run also updates docs/project/benchmarks.md."""

import argparse

from benchmarks.peers.options import parse_arguments
from benchmarks.peers.transactions.trial import COMPARED, compare_transactions


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers.transactions", description=__doc__)
    arguments = parse_arguments(parser, [engine.name for engine in COMPARED])
    compare_transactions([engine for engine in COMPARED if engine.name in arguments.names], arguments.rounds)


if __name__ == "__main__":
    main()
