"""Code for the data of past releases has one name, and no other source file names such a release."""

import re

from tests.static.sources import name_of, sources, text_of
from tests.support.release import RELEASES

RELEASE = re.compile(rf"(?<![\d.])({'|'.join(map(re.escape, RELEASES))})(?!\.?\d)")


def test_only_the_modules_for_old_data_name_a_past_release():
    files = sources("tq/*.py", "packaging/typescript/src/*.ts", "config/*", "deploy/*.yaml")

    assert [
        name_of(each) for each in files if each.stem != "old_data" and RELEASE.search(text_of(each))
    ] == []
