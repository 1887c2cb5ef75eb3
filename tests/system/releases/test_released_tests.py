"""The last release's own tests pass against this tree. It inherited those of the earlier ones."""

import pytest

from tests.support.release import LAST_RELEASE
from tests.system.releases.runner import RUN_SECONDS_MAX, changed_part, surprises, surprises_of
from tests.system.releases.suites import Difference, Suite


@pytest.mark.timeout(RUN_SECONDS_MAX + 60)
@pytest.mark.parametrize("modules", ["changed", pytest.param("all", marks=pytest.mark.long("last-release"))])
def test_the_last_releases_own_tests_pass(modules, tmp_path_factory):
    """The tree runs an unchanged module too, but with its own fixtures, which could hide a break."""
    found = surprises_of(LAST_RELEASE, tmp_path_factory.mktemp("release"), only_changed=modules == "changed")

    assert not found, "\n\n".join(found)


def test_a_module_has_changed_if_it_is_edited_or_gone_or_its_table_is_edited(tmp_path):
    same = {"test_same.py": "", "test_cases.py": "from tests.app.table import CASES"}
    checkouts = {
        "released": same | {"test_edited.py": "old", "table.py": "old", "test_gone.py": ""},
        "tree": same | {"test_edited.py": "new", "table.py": "new", "test_added.py": ""},
    }
    for checkout, files in checkouts.items():
        (directory := tmp_path / checkout / "tests/app").mkdir(parents=True)
        for name, text in files.items():
            (directory / name).write_text(text)
    kept, dropped = (Difference(f"app/test_{name}.py::test", "", "", "") for name in ("edited", "same"))

    part = changed_part(Suite("tests", "app", 9, (kept, dropped)), tmp_path / "released", tmp_path / "tree")

    assert part == Suite("tests", "app/test_cases.py app/test_edited.py app/test_gone.py", 3, (kept,))


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        ({"t/same": None, "t/known": "failed: KeyError"}, []),
        ({"t/same": "skipped: why", "t/known": "failed: KeyError"}, ["t/same skipped: why"]),
        ({"t/same": "skipped: old Python", "t/known": "failed: KeyError"}, []),
        ({"t/same": "failed: old Python", "t/known": "failed: KeyError"}, ["t/same failed: old Python"]),
        ({"t/same": None, "t/known": "failed: OSError"}, ["t/known failed: OSError"]),
        ({"t/same": None, "t/known": None}, ["t/known no longer fails; remove it from the differences"]),
        ({"t/known": "failed: KeyError"}, ["only 1 of 2 tests ran"]),
    ],
)
def test_only_the_listed_differences_are_accepted(outcomes, expected):
    known = Difference("known", "KeyError", "a reason", "a quotation")
    suite = Suite("t", "", tests_min=2, differences=(known,), skip_reasons=("old Python",))
    assert surprises(suite, outcomes) == expected
