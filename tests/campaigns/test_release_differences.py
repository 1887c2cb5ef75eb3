"""The differential test's corpus finds what earlier releases broke, and the tree has what was restored."""

import pytest

from tests.differential.breaks import BREAKS, UNDONE_BREAKS
from tests.differential.comparison import compare, describe
from tests.differential.corpus import observe_corpus
from tests.differential.restorations import RESTORATIONS
from tests.differential.versions import TREE

pytestmark = pytest.mark.timeout(2400)  # the first test runs the whole corpus on every version

VERSIONS = ("0.4.0", "0.5.0", TREE, "0.3.0")


def name_of(change):
    return change.name


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    observations = observe_corpus(VERSIONS, tmp_path_factory.mktemp("differential"))
    return dict(zip(VERSIONS, observations, strict=True))


@pytest.fixture(scope="module")
def broken_by_0_4(observed):
    """Compared backwards, as the restorations are stated."""
    return compare(observed["0.4.0"], observed["0.3.0"])


@pytest.fixture(scope="module")
def broken_by_0_5(observed):
    return compare(observed["0.4.0"], observed["0.5.0"])


def still_broken(change, broken, with_tree):
    """Return the differences from the tree that a change's programs have in the aspects that it alters."""
    programs = {each.program for each in broken if each.shows(change)}
    return [
        each
        for each in with_tree
        if each.program in programs and not set(change.aspects).isdisjoint(each.aspects)
    ]


@pytest.mark.parametrize("change", RESTORATIONS, ids=name_of)
def test_the_corpus_finds_what_0_4_broke(broken_by_0_4, change):
    assert any(each.shows(change) for each in broken_by_0_4)


@pytest.mark.parametrize("change", RESTORATIONS, ids=name_of)
def test_the_programs_that_0_4_broke_behave_as_on_0_3(broken_by_0_4, observed, change):
    remaining = still_broken(change, broken_by_0_4, compare(observed["0.3.0"], observed[TREE]))

    assert not remaining, f"- 0.3.0, + the tree\n\n{describe(remaining)}"


@pytest.mark.parametrize("change", BREAKS, ids=name_of)
def test_the_corpus_finds_what_0_5_broke(broken_by_0_5, change):
    assert any(each.shows(change) for each in broken_by_0_5)


@pytest.mark.parametrize("change", UNDONE_BREAKS, ids=name_of)
def test_the_programs_that_0_5_broke_behave_as_on_0_4(broken_by_0_5, observed, change):
    remaining = still_broken(change, broken_by_0_5, compare(observed["0.4.0"], observed[TREE]))

    assert not remaining, f"- 0.4.0, + the tree\n\n{describe(remaining)}"
