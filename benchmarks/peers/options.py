"""Command-line options shared by the comparison and the targets."""

import argparse

ROUNDS = 3


def parse_arguments(
    parser: argparse.ArgumentParser, names: list[str], rounds: int = ROUNDS
) -> argparse.Namespace:
    """Add `names` (default: all) and `rounds` to the parser's options, and parse the command line."""
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"measure only these: {', '.join(names)}")
    parser.add_argument("--rounds", type=int, default=rounds, help="default: %(default)s")
    parser.add_argument("--quick", dest="rounds", action="store_const", const=1, help="one round")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.names if name not in names]:
        parser.error(f"unknown name {unknown[0]!r}; choose from {', '.join(names)}")
    arguments.names = [name for name in names if name in (arguments.names or names)]
    return arguments
