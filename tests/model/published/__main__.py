"""Checks generated programs that publish values in virtual time, and prints the violations."""

import sys

from tests.model.command import main
from tests.model.published.world import check

if __name__ == "__main__":
    sys.exit(main(check, __package__, __doc__))
