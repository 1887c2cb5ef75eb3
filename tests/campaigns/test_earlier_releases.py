"""The tests of each release before the last one pass, unchanged, against this tree."""

import pytest

from tests.support.release import LAST_RELEASE, RELEASES
from tests.system.releases.runner import RUN_SECONDS_MAX, surprises_of

PARTS = {
    "0.1.0": "releases-1",
    "0.2.0": "releases-1",
    "0.3.0": "releases-1",
    "0.4.0": "releases-2",
    "0.5.0": "releases-3",
}
"""The part of `make test-long` that runs each release's tests. A part must end within 15 minutes."""
EARLIER_RELEASES = [
    pytest.param(each, marks=pytest.mark.long(PARTS[each])) for each in RELEASES if each != LAST_RELEASE
]


@pytest.mark.timeout(RUN_SECONDS_MAX + 60)
@pytest.mark.parametrize("release", EARLIER_RELEASES)
def test_an_earlier_releases_own_tests_pass(release, tmp_path_factory):
    found = surprises_of(release, tmp_path_factory.mktemp("release"))

    assert not found, "\n\n".join(found)
