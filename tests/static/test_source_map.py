"""The map in docs/project/architecture.md matches `tq/`."""

import re
from pathlib import Path

from tests.static.sources import ROOT, sources, text_of

PACKAGE = ROOT / "tq"
LEVELS = 2


def section(heading: str) -> str:
    return text_of(ROOT / "docs/project/architecture.md").partition(f"# {heading}\n")[2].partition("\n#")[0]


def mapped_paths() -> list[Path]:
    """A line has names and, after two spaces, a description. An indented line is inside the last package."""
    paths: list[Path] = []
    package = PACKAGE
    for indent, names in re.findall(
        r"(?m)^( *)(\S+(?:, \S+)*)(?:  |$)", section("Map of the source").split("```")[1]
    ):
        if names != "text":
            paths += [(package if indent else PACKAGE) / name for name in names.split(", ")]
            package = package if indent else paths[-1]
    return paths


def test_the_map_lists_every_package_and_top_level_module() -> None:
    code = sources("tq/*.py")
    packages = {path.parent for path in code if 0 < len(path.parent.relative_to(PACKAGE).parts) <= LEVELS}
    modules = {path for path in code if path.parent == PACKAGE and path.stem != "__init__"}

    assert sorted(mapped_paths()) == sorted(packages | modules)
