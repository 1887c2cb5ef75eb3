"""A worker warns of a Python that is newer than those on which tq is tested."""

import pytest

from tests.support.logged import logged
from tests.support.paths import ROOT
from tq.worker.cli.checks import NEWEST_TESTED_PYTHON, warn_about_python

MAJOR, MINOR = NEWEST_TESTED_PYTHON


@pytest.mark.parametrize(("minor", "count"), [(14, 0), (MINOR, 0), (MINOR + 1, 1)])
def test_only_a_later_python_gets_a_warning(minor, count):
    with logged() as log:
        warn_about_python((MAJOR, minor))

    assert len(log.lines("unsupported_python")) == count


def test_the_manual_names_the_newest_tested_python():
    assert f"is tested on Python 3.14 and {MAJOR}.{MINOR}." in (ROOT / "docs/installation.md").read_text()
