"""The text of this repository, for the tests that read it."""

import ast
import os
from collections.abc import Iterator
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

from tests.support.paths import ROOT

MADE = frozenset(
    {
        ".git",
        ".hypothesis",
        ".mypy_cache",
        ".pytest_cache",
        ".ruff_cache",
        ".venv",
        "__pycache__",
        "build",
        "data",
        "dist",
        "node_modules",
        "target",
    }
)
"""Directories that hold what programs made."""


@cache
def sources(*patterns: str) -> tuple[Path, ...]:
    """The files whose path below the root matches one of the patterns (`*` matches slashes too), sorted."""
    return tuple(path for path in _files() if any(fnmatchcase(name_of(path), each) for each in patterns))


@cache
def _files() -> tuple[Path, ...]:
    found: list[Path] = []
    for directory, directories, names in os.walk(ROOT):
        directories[:] = [name for name in directories if name not in MADE]
        found += [Path(directory, name) for name in names]
    return tuple(sorted(found))


@cache
def name_of(path: Path) -> str:
    """The path as messages show it."""
    return path.relative_to(ROOT).as_posix()


@cache
def text_of(path: Path) -> str:
    return path.read_text(encoding="utf-8")


@cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(text_of(path), filename=str(path))


@cache
def nodes_of(tree: ast.AST) -> tuple[ast.AST, ...]:
    """Like `ast.walk`, which costs more than parsing, but without `Load` and `Store`."""
    return tuple(node for node in ast.walk(tree) if not isinstance(node, ast.expr_context))


def imports_of(path: Path) -> Iterator[str]:
    """The modules that a file imports at run time, including inside functions."""
    tree = tree_of(path)
    type_only = {
        id(inner)
        for node in nodes_of(tree)
        if isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING")
        for statement in node.body
        for inner in ast.walk(statement)
    }
    for node in nodes_of(tree):
        if id(node) in type_only:
            continue
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module
