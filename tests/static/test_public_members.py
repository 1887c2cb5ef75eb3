"""A new member of a public class is documented, or its name begins with an underscore."""

import runpy

import pytest

import tq
from tests.integration.compatibility import members, surface
from tests.support.paths import ROOT
from tests.support.release import LAST_RELEASE


@pytest.fixture(scope="module")
def reference():
    return runpy.run_path(str(ROOT / "scripts/reference.py"))


def new_internal_members(reference):
    released = surface.load(LAST_RELEASE, "internal")
    return sorted(
        f"{name}.{member}"
        for name, found in members.undocumented(reference).items()
        for member in found - released.get(name, set())
    )


def test_no_class_has_more_internal_members_than_in_the_last_release(reference):
    assert not new_internal_members(reference), "document these, or begin their names with an underscore"


def test_a_member_that_the_page_lacks_is_found(reference, monkeypatch):
    monkeypatch.setattr(tq.Handle, "hidden_method", lambda self: None, raising=False)
    monkeypatch.setitem(reference["INTERNAL"], "Retry", "base")

    assert new_internal_members(reference) == ["tq.Handle.hidden_method", "tq.Retry.base"]
