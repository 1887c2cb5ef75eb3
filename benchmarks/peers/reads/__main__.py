"""Compare `handle.read` with Restate and DBOS. A full run also updates docs/project/benchmarks.md."""

import argparse

from benchmarks.peers.options import parse_arguments
from benchmarks.peers.reads.trial import READERS, compare_reads


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers.reads", description=__doc__)
    arguments = parse_arguments(parser, [engine.name for engine in READERS])
    compare_reads([engine for engine in READERS if engine.name in arguments.names], arguments.rounds)


if __name__ == "__main__":
    main()
