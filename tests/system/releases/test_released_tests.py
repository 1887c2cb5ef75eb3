"""The last release's own tests pass against this tree. `tests/campaigns` runs those of the earlier ones."""

import pytest

from tests.support.release import LAST_RELEASE
from tests.system.releases.runner import RUN_SECONDS_MAX, surprises, surprises_of
from tests.system.releases.suites import Difference, Suite


@pytest.mark.timeout(RUN_SECONDS_MAX + 60)
def test_the_last_releases_own_tests_pass(tmp_path_factory):
    found = surprises_of(LAST_RELEASE, tmp_path_factory.mktemp("release"))

    assert not found, "\n\n".join(found)


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        ({"t/same": None, "t/known": "failed: KeyError"}, []),
        ({"t/same": "skipped: why", "t/known": "failed: KeyError"}, ["t/same skipped: why"]),
        ({"t/same": None, "t/known": "failed: OSError"}, ["t/known failed: OSError"]),
        ({"t/same": None, "t/known": None}, ["t/known no longer fails; remove it from the differences"]),
        ({"t/known": "failed: KeyError"}, ["only 1 of 2 tests ran"]),
    ],
)
def test_only_the_listed_differences_are_accepted(outcomes, expected):
    suite = Suite(
        "t", "", tests_min=2, differences=(Difference("known", "KeyError", "a reason", "a quotation"),)
    )
    assert surprises(suite, outcomes) == expected
