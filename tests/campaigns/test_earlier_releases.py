"""The tests of each release before the last one pass, unchanged, against this tree."""

import pytest

from tests.support.release import LAST_RELEASE, RELEASES
from tests.system.releases.runner import RUN_SECONDS_MAX, surprises_of


@pytest.mark.timeout(RUN_SECONDS_MAX + 60)
@pytest.mark.parametrize("release", [release for release in RELEASES if release != LAST_RELEASE])
def test_an_earlier_releases_own_tests_pass(release, tmp_path_factory):
    found = surprises_of(release, tmp_path_factory.mktemp("release"))

    assert not found, "\n\n".join(found)
