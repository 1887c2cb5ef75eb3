"""Code that tests share is in support modules."""

import ast
import re

import pytest

from tests.static.sources import name_of, nodes_of, sources, text_of, tree_of

PYTHON_FILES = ("tests/*.py", "lab/*.py", "benchmarks/*.py", "scripts/*.py")
RUNS_TESTS = "tests/sim/ablations/"
"""An ablation calls a test, which must fail once a safeguard is removed."""
DOTTED_PATH = re.compile(r"\btests(?:\.\w+)*?\.test_\w+")
GENERIC_WAITS = {"until", "eventually", "wait_for", "wait_until", "async_wait_until"}


def imported_test_modules(tree):
    """The test modules that are imported, or named in a string such as a plugin's path or a program."""
    documentation = {node.value for node in nodes_of(tree) if isinstance(node, ast.Expr)}
    for node in nodes_of(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if getattr(node, "module", None) else ""
            paths = (prefix + alias.name for alias in node.names)
            yield from (found[0] for path in paths if (found := re.match(r"(\w+\.)*?test_\w+", path)))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in documentation:
            yield from DOTTED_PATH.findall(node.value)


@pytest.mark.parametrize(
    "line",
    [
        "import {}.test_b",
        "from {}.test_b import c",
        "from {} import test_b",
        "pytest_plugins = ['{}.test_b']",
        "program = 'from {}.test_b import c; c()'",
    ],
)
def test_each_way_to_import_a_test_module_is_recognized(line):
    package = "tests.a"

    assert list(imported_test_modules(ast.parse(line.format(package)))) == [f"{package}.test_b"]


def test_no_module_imports_a_test_module():
    """A test module may still give its own `__name__` to a process that it starts."""
    found = [
        f"{name_of(path)}: {module}"
        for path in sources(*PYTHON_FILES)
        if not name_of(path).startswith(RUNS_TESTS) and re.search(r"(?<!def )\btest_", text_of(path))
        for module in imported_test_modules(tree_of(path))
    ]

    assert not found, "move what is shared to tests/support, or to a support module beside its users"


def test_tests_poll_with_the_shared_functions():
    found = [
        f"{name_of(path)}: {name}"
        for path in sources("tests/*.py")
        if name_of(path) != "tests/support/waiting.py"
        for name in re.findall(r"^(?:async )?def _?(\w+)", text_of(path), re.MULTILINE)
        if name in GENERIC_WAITS
    ]

    assert not found, "use tests.support.waiting"
