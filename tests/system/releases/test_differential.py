"""Generated programs do the same on the tree as on the last release, apart from the accepted changes.

`python -m tests.differential` runs other seeds and versions, and can keep the logs.
"""

from functools import cache

import pytest

from tests.differential import programs
from tests.differential.accepted import ACCEPTED
from tests.differential.comparison import compare
from tests.differential.programs import PROGRAMS, SEED, generate
from tests.differential.restorations import RESTORATIONS
from tests.differential.runner import TREE, run_programs
from tests.support.release import LAST_RELEASE

pytestmark = pytest.mark.timeout(900)  # the first test to need a version runs the whole corpus on it


def name_of(change):
    return change.name


def describe(differences):
    return "\n\n".join(map(str, differences))


@pytest.fixture(scope="module")
def corpus():
    return generate(SEED, PROGRAMS)


@pytest.fixture(scope="module")
def observed(corpus, tmp_path_factory):
    """Return a function that gives what the programs do on a version."""
    return cache(lambda version: run_programs(version, corpus, tmp_path_factory.mktemp(f"{version}-")))


@pytest.fixture(scope="module")
def since_last_release(observed):
    return compare(observed(LAST_RELEASE), observed(TREE))


@pytest.fixture(scope="module")
def broken_by_0_4(observed):
    """Compared backwards, as the restorations are stated."""
    return compare(observed("0.4.0"), observed("0.3.0"))


def test_the_corpus_has_every_value_of_every_dimension(corpus):
    commands = [each.command for each in corpus if each.command]

    assert {each.executor for each in corpus} == set(programs.EXECUTORS)
    assert {each.concurrency for each in corpus} == set(programs.CONCURRENCIES)
    assert {each.retries for each in corpus} == set(programs.RETRIES)
    assert {each.shape for each in corpus} == set(programs.SHAPES)
    assert {failure for each in corpus for failure in each.failures} == set(programs.FAILURES)
    assert {each.stall for each in corpus} == {None, *programs.STALLS}
    assert {each.count for each in commands} == set(programs.COMMAND_COUNTS)
    assert {each.output for each in commands} == set(programs.OUTPUTS)


def test_every_difference_from_the_last_release_is_accepted(since_last_release):
    unexplained = [each for each in since_last_release if not each.is_explained_by(ACCEPTED)]

    assert not unexplained, f"- {LAST_RELEASE}, + the tree\n\n{describe(unexplained)}"


def test_every_accepted_change_occurs(since_last_release):
    unused = [
        change.name for change in ACCEPTED if not any(each.shows(change) for each in since_last_release)
    ]

    assert not unused, "remove these from tests/differential/accepted.py"


@pytest.mark.parametrize("change", RESTORATIONS, ids=name_of)
def test_the_corpus_finds_what_0_4_broke(broken_by_0_4, change):
    assert any(each.shows(change) for each in broken_by_0_4)


@pytest.mark.parametrize("change", RESTORATIONS, ids=name_of)
def test_the_programs_that_0_4_broke_behave_as_on_0_3(broken_by_0_4, observed, change):
    broken = {each.program for each in broken_by_0_4 if each.shows(change)}

    remaining = [
        each
        for each in compare(observed("0.3.0"), observed(TREE))
        if each.program in broken and not set(change.aspects).isdisjoint(each.aspects)
    ]

    assert not remaining, f"- 0.3.0, + the tree\n\n{describe(remaining)}"
