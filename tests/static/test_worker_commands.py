"""The worker commands and settings that tq ships or shows do not repeat the default concurrency."""

import re

from tests.static.sources import name_of, sources, text_of

SHIPPED = ("config/*", "deploy/*", "tq/admin/deployment/templates/*", "packaging/*.md", "examples/*.py")
MANUAL = tuple(f"docs/{part}/*.md" for part in ("guide", "how-to", "integrations", "operations"))
NEEDLESS = re.compile(r"""concurrency[ ",=:]+(value: )?auto""", re.I)


def test_nothing_asks_for_automatic_concurrency() -> None:
    paths = list(sources(*SHIPPED, *MANUAL))

    assert len(paths) >= 50
    assert [name_of(path) for path in paths if NEEDLESS.search(text_of(path))] == []
