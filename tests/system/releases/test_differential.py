"""Generated programs do the same on the tree as on the last release, apart from the accepted changes.

`python -m tests.differential` runs other seeds and versions, and can keep the logs.
"""

import pytest

from tests.differential import programs
from tests.differential.accepted import ACCEPTED
from tests.differential.comparison import compare, describe
from tests.differential.corpus import observe_corpus
from tests.differential.programs import PROGRAMS, SEED, generate
from tests.differential.recording import load_recording
from tests.differential.scenarios.families import FAMILIES
from tests.differential.versions import TREE
from tests.support.release import LAST_RELEASE

pytestmark = pytest.mark.timeout(1200)  # the first test to need the differences runs the whole corpus


@pytest.fixture(scope="module")
def since_last_release(tmp_path_factory):
    """Run the release only if its recording would fail the test, since the machine may be the cause."""
    recorded = load_recording()
    (on_tree,) = observe_corpus([TREE], tmp_path_factory.mktemp("tree"))
    differences = compare(recorded, on_tree)
    if all(each.is_explained_by(ACCEPTED) for each in differences):
        return differences
    (on_release,) = observe_corpus([LAST_RELEASE], tmp_path_factory.mktemp("release"))
    return compare(on_release, on_tree)


@pytest.mark.long("last-release")
def test_the_last_release_does_what_was_recorded(tmp_path):
    differences = compare(load_recording(), *observe_corpus([LAST_RELEASE], tmp_path))

    assert not differences, f"- the recording, + {LAST_RELEASE}\n\n{describe(differences)}"


def test_the_programs_have_every_value_of_every_dimension():
    corpus = generate(SEED, PROGRAMS)
    commands = [each.command for each in corpus if each.command]

    assert {each.executor for each in corpus} == set(programs.EXECUTORS)
    assert {each.concurrency for each in corpus} == set(programs.CONCURRENCIES)
    assert {each.retries for each in corpus} == set(programs.RETRIES)
    assert {each.shape for each in corpus} == set(programs.SHAPES)
    assert {failure for each in corpus for failure in each.failures} == set(programs.FAILURES)
    assert {each.stall for each in corpus} == {None, *programs.STALLS}
    assert {each.count for each in commands} == set(programs.COMMAND_COUNTS)
    assert {each.output for each in commands} == set(programs.OUTPUTS)


@pytest.mark.parametrize("family", FAMILIES)
def test_the_scenarios_have_every_value_of_every_dimension(family):
    kind = FAMILIES[family].scenario
    drawn = {choice for scenario in kind.draw(SEED) for choice in scenario.choices}

    assert drawn == {(name, value) for name, values in kind.dimensions().items() for value in values}


def test_every_difference_from_the_last_release_is_accepted(since_last_release):
    unexplained = [each for each in since_last_release if not each.is_explained_by(ACCEPTED)]

    assert not unexplained, f"- {LAST_RELEASE}, + the tree\n\n{describe(unexplained)}"


def test_every_accepted_change_occurs(since_last_release):
    unused = [
        change.name for change in ACCEPTED if not any(each.shows(change) for each in since_last_release)
    ]

    assert not unused, "remove these from tests/differential/accepted.py"
