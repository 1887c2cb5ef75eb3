"""Code that depends on the cluster version names its rule in `tq/broker/machine/versions.py`."""

import ast
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from tests.static.sources import ROOT, name_of, nodes_of, sources, text_of, tree_of
from tests.support.release import LAST_RELEASE, extract_release
from tq.broker.machine import old_data, versions
from tq.version import FLOOR_VERSION

RULE_MODULES = [ROOT / "tq/broker/machine" / name for name in ("versions.py", "old_data.py")]
NOT_A_RULE = ("BASE_VERSION", "FLOOR_VERSION", "SUPPORTED_VERSION", "CLUSTER_VERSION")
RULES = {
    name: value
    for name, value in (vars(versions) | vars(old_data)).items()
    if name.endswith("_VERSION") and name not in NOT_A_RULE
}
COMMAND_VERSION = re.compile(r"COMMANDS\[\w+\]\.version")

VERSION_IN_BROKER = re.compile(r"(.*[._])?version(\(\))?|.*(state|versions)\.current")
VERSION_ELSEWHERE = re.compile(r".*cluster_version(\(\))?")
OTHER_KINDS_OF_VERSION = (
    "tq/broker/api/rest/connection.py",
    "tq/broker/replication/journal/",
    "tq/broker/replication/transport/handshake.py",
    "tq/broker/storage/data_dir.py",
)

NOT_RULES = {
    "tq/broker/engine/commit/applier.py": {
        "self._state.version != self._version",
        "each.machine.state.version < version",
    },
    "tq/broker/engine/commit/group_commit.py": {"version < SUPPORTED_VERSION"},
    "tq/broker/engine/commit/proposer.py": {
        "self._version() < SUPPORTED_VERSION",
        "self._version() >= required",
    },
    "tq/broker/engine/versioning.py": {"self.current < version <= self.allowed"},
    "tq/config/validation.py": {"0 < config.broker.max_cluster_version < FLOOR_VERSION"},
    "tq/broker/machine/gated_fields.py": {"since.cluster_version > version"},
    "tq/broker/machine/versions.py": {"version > SUPPORTED_VERSION"},
    "tq/broker/replication/cluster/versioning.py": {
        "self._state.current != self._version",
        "self._state.allowed > self._version",
    },
    "tq/broker/replication/transport/peers.py": {"versions.supported < self._cluster_version()"},
}
"""The comparisons that raise the version, or that enforce whichever version they are given."""


def unnamed_gates(tree: ast.AST, version: re.Pattern[str] = VERSION_IN_BROKER) -> Iterator[str]:
    """Yield the code that depends on a version without naming a rule or a command."""

    def is_version(node: ast.expr) -> bool:
        return version.fullmatch(ast.unparse(node)) is not None

    for node in nodes_of(tree):
        match node:
            case ast.Compare(ops=[ast.GtE() | ast.Lt()], comparators=[gate]) if is_named(gate):
                pass
            case ast.Compare(ops=[ast.Is() | ast.IsNot()], comparators=[ast.Constant(None)]):
                pass
            case ast.Compare(left, _, others) if any(map(is_version, [left, *others])):
                yield ast.unparse(node)
            case ast.BinOp(left, ast.Add() | ast.Sub(), ast.Constant(int())) if is_version(left):
                yield ast.unparse(node)
            case ast.Match(subject) if is_version(subject):
                yield f"match {ast.unparse(subject)}"
            case ast.Assign([ast.Name() as alias], value) if is_version(value) and not is_version(alias):
                yield ast.unparse(node)
            case ast.Assign([ast.Name("cluster_version")], ast.Constant()):
                yield ast.unparse(node)
            case ast.Assign([ast.Name(name)]) if name in RULES:
                yield ast.unparse(node)
            case ast.Call(ast.Attribute(attr="check_version"), [ast.Constant(), *_]):
                yield ast.unparse(node)


def is_named(gate: ast.expr) -> bool:
    text = ast.unparse(gate)
    return text in (*RULES, "FLOOR_VERSION") or COMMAND_VERSION.fullmatch(text) is not None


def modules_with_versions() -> list[Path]:
    return [path for path in sources("tq/*.py") if "version" in text_of(path).lower()]


def test_the_cluster_version_is_compared_only_with_a_named_rule():
    found = {}
    for path in modules_with_versions():
        name = name_of(path)
        is_broker = name.startswith("tq/broker/") and not name.startswith(OTHER_KINDS_OF_VERSION)
        tree = tree_of(path)
        if path in RULE_MODULES:
            tree = ast.Module([node for node in tree.body if not isinstance(node, ast.Assign)], [])
        if gates := set(unnamed_gates(tree, VERSION_IN_BROKER if is_broker else VERSION_ELSEWHERE)):
            found[name] = gates
    assert found == NOT_RULES, (
        "declare the rule in tq/broker/machine/versions.py, and write `version >= RULE` or `version < RULE`"
    )


@pytest.mark.parametrize(
    "code",
    [
        "state.version >= 3",
        "3 <= self._state.version",
        "state.version in (2, 3)",
        "state.version > BASE_VERSION",
        "state.version >= SUPPORTED_VERSION",
        "state.version >= UNDECLARED_VERSION",
        "state.version == WIND_DOWN_VERSION",
        "state.version > WIND_DOWN_VERSION",
        "state.version - 1 >= WIND_DOWN_VERSION",
        "self._version() < 2",
        "self._versions.current < 2",
        "match state.version:\n    case 2: pass",
        "level = state.version",
        "WIND_DOWN_VERSION = 2",
        "cluster_version = 2",
        "proposer.check_version(3, 'restart')",
    ],
)
def test_an_unnamed_gate_is_found(code):
    assert len(list(unnamed_gates(ast.parse(code)))) == 1


def test_an_unnamed_gate_is_found_outside_the_broker():
    tree = ast.parse("status.cluster_version >= 3 and welcome.version >= 3")
    assert list(unnamed_gates(tree, VERSION_ELSEWHERE)) == ["status.cluster_version >= 3"]


def test_each_rule_has_a_supported_version_and_states_the_old_rule():
    described = {
        ast.unparse(node.targets[0])
        for module in RULE_MODULES
        for node, following in pairwise(tree_of(module).body)
        if isinstance(node, ast.Assign) and isinstance(following, ast.Expr)
    }
    assert RULES.keys() - described == set(), "state the old rule in a docstring below the constant"
    for rule, version in RULES.items():
        assert versions.BASE_VERSION < version <= versions.SUPPORTED_VERSION, rule
        assert hasattr(old_data, rule) == (version <= FLOOR_VERSION), rule


def test_each_released_rule_keeps_its_version(tmp_path):
    """Stored logs replay under them, and few would show a rule that has moved to another version."""
    paths = ["tq/broker/machine"]
    machine = extract_release(tmp_path, LAST_RELEASE, paths).path / paths[0]
    text = "".join(each.read_text() for module in RULE_MODULES for each in machine.glob(module.name))
    released = {name: int(version) for name, version in re.findall(r"(?m)^(\w+) = (\d+)$", text)}

    assert len(RULES.keys() & released.keys()) > 45
    assert {name: RULES[name] for name in RULES.keys() & released.keys()}.items() <= released.items()


def test_only_the_code_that_replays_a_log_reads_the_rules_below_the_floor():
    readers = {name_of(path) for path in sources("tq/*.py") if "machine.old_data" in text_of(path)}

    assert {each for each in readers if not each.startswith("tq/broker/machine/")} == {
        "tq/broker/engine/commit/applier.py"
    }


def test_each_rule_is_used():
    used = {
        node.id
        for path in modules_with_versions()
        for node in nodes_of(tree_of(path))
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)
    }
    assert RULES.keys() - used == set()
