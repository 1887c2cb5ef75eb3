"""The map in docs/project/architecture.md matches `tq/`."""

from __future__ import annotations

import ast
import re
from pathlib import Path

from tests.static.sources import ROOT, sources, text_of, tree_of

PACKAGE = ROOT / "tq"
LEVELS = 2


def section(heading: str) -> str:
    return text_of(ROOT / "docs/project/architecture.md").partition(f"# {heading}\n")[2].partition("\n#")[0]


def is_alias(module: Path) -> bool:
    return (ast.get_docstring(tree_of(module)) or "").startswith(("Alias of `", "The path of `"))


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
    code = [path for path in sources("tq/*.py") if not is_alias(path)]
    packages = {path.parent for path in code if 0 < len(path.parent.relative_to(PACKAGE).parts) <= LEVELS}
    modules = {path for path in code if path.parent == PACKAGE and path.stem != "__init__"}

    assert sorted(mapped_paths()) == sorted(packages | modules)


def test_the_map_marks_exactly_the_aliases() -> None:
    marked = [
        PACKAGE / directory / f"{name}.py"
        for directory, names in re.findall(r"(?m)^\| `(.+?)` \| (.+?) \|", section("Aliases"))
        for name in re.findall(r"`(\w+)`", names)
    ]

    assert sorted(marked) == [path for path in sources("tq/*.py") if is_alias(path)]
