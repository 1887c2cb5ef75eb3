"""Checks generated programs with branches in virtual time, and prints the violations."""

import sys

from tests.model.branches.world import check
from tests.model.command import main

if __name__ == "__main__":
    sys.exit(main(check, __package__, __doc__))
