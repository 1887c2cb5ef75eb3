"""Annotations are deferred by Python itself, except where they name what only a type checker imports."""

from tests.static.sources import name_of, sources, text_of


def test_only_modules_that_use_type_checking_keep_their_annotations_as_text():
    """Without the `__future__` import, `inspect.signature` raises for a name under TYPE_CHECKING."""
    wrong = [
        name_of(path)
        for path in sources("tq/*.py", "lab/*.py", "benchmarks/*.py", "examples/*.py", "scripts/*.py")
        if ("\nfrom __future__ import annotations\n" in (text := text_of(path)))
        != ("if TYPE_CHECKING:\n" in text)
    ]

    assert wrong == []
