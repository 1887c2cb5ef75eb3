"""Compares generated programs with their uninterrupted runs, and prints the violations."""

import sys

from tests.model.command import main
from tests.model.inputs.world import check

if __name__ == "__main__":
    sys.exit(main(check, __package__, __doc__))
