"""Everything that a program written against a release can depend on still exists. Additions are allowed."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
import tomllib
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from pkgutil import resolve_name

import pytest

from tests.integration.compatibility import surface
from tests.integration.compatibility.broker import read_openapi
from tests.support.json_schemas import described_default
from tests.support.paths import ROOT
from tests.support.release import RELEASES, releases_since

every_release = pytest.mark.parametrize("release", RELEASES)


def describe_python() -> surface.Surface:
    described = {}
    for path in {path for release in RELEASES for path in surface.load(release, "python")}:
        with suppress(ImportError, AttributeError):  # reported as gone
            described[path] = surface.of_object(resolve_name(path))
    return described


PARTS: dict[str, Callable[[], surface.Surface]] = {
    "python": describe_python,
    "tuples": surface.of_tuples,
    "settings": surface.of_settings,
    "command_lines": surface.of_command_lines,
    "grpc": surface.of_grpc,
    "metrics": surface.of_metrics,
    "log_events": surface.of_log_events,
}


@pytest.mark.parametrize("part", PARTS)
def test_nothing_released_was_removed_or_changed(part: str) -> None:
    current = PARTS[part]()
    changes = [
        f"{release}: {change}"
        for release in RELEASES
        for change in surface.breaking_changes(surface.load(release, part), current)
    ]
    assert not changes, "\n".join(changes)


def restore_released_notation(document: dict) -> None:
    """State defaults and cross-field rules with the keywords that 0.1.0 used, to compare them."""
    for model in document["components"]["schemas"].values():
        model.update(model.get("if", {}))
        for field in model.get("properties", {}).values():
            field["default"] = described_default(field)


@pytest.fixture(scope="module")
def openapi(tmp_path_factory: pytest.TempPathFactory) -> dict:
    return asyncio.run(read_openapi(tmp_path_factory.mktemp("data")))


def with_integer_bounds(described: surface.Surface) -> surface.Surface:
    """FastAPI writes a bound as 1 or as 1.0, depending on the rest of the route."""
    return {name: {fact.removesuffix(".0") for fact in facts} for name, facts in described.items()}


@pytest.mark.parametrize("release", releases_since("0.3.0"))
def test_openapi_keeps_the_released_routes_and_models(openapi: dict, release: str) -> None:
    released, current = surface.load(release, "openapi"), surface.of_openapi(openapi)
    changes = surface.breaking_changes(with_integer_bounds(released), with_integer_bounds(current))
    assert not changes, "\n".join(changes)


def test_openapi_keeps_the_routes_and_models_of_0_2_0(openapi: dict) -> None:
    released, current = surface.load("0.2.0", "openapi"), surface.of_openapi(openapi)
    # A raised maximum still accepts every released request.
    released["/api/v1/timings:get"].remove("minutes.maximum=60")
    assert "minutes.maximum=10080" in current["/api/v1/timings:get"]
    changes = surface.breaking_changes(with_integer_bounds(released), with_integer_bounds(current))
    assert not changes, "\n".join(changes)


def test_openapi_keeps_the_routes_and_models_of_0_1_0(openapi: dict) -> None:
    document = deepcopy(openapi)
    restore_released_notation(document)
    current = surface.of_openapi(document)
    released = surface.load("0.1.0", "openapi")
    # Operation ids are not part of any request, so a client that was generated from the release still works.
    for facts in released.values():
        facts -= {fact for fact in facts if fact.startswith("operationId=")}
    # A widened pattern cannot be compared as text: `payload` now accepts more base64 variants.
    prefix = "payload.anyOf.pattern="
    released["NewTask"] -= {fact for fact in released["NewTask"] if fact.startswith(prefix)}
    for pattern in (fact.removeprefix(prefix) for fact in current["NewTask"] if fact.startswith(prefix)):
        assert all(re.search(pattern, b64encode(bytes(range(size))).decode()) for size in range(257))
    changes = surface.breaking_changes(with_integer_bounds(released), with_integer_bounds(current))
    assert not changes, "\n".join(changes)


@every_release
def test_released_import_paths_lead_to_the_same_objects(release: str) -> None:
    for path, aliases in surface.load(release, "aliases").items():
        for alias in aliases:
            assert resolve_name(alias) is resolve_name(path), alias


def test_released_entry_points_resolve() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    declared = {"scripts": project["scripts"], **project["entry-points"]}
    released = {
        "scripts": ("tq-broker", "tq-worker", "tq-admin"),
        "tq.rustq.storages": ("redis", "rediss", "unix"),
        "tq.rustq.engines": ("amqp", "amqps", "tq"),
        "tq.worker.loaders": ("celery", "django"),
        "kombu.serializers": ("tq",),
        "celery.result_backends": ("tq",),
        "pytest11": ("tq.testing",),
    }
    for group, names in released.items():
        for name in names:
            assert resolve_name(declared[group][name])


@pytest.mark.parametrize(
    ("command", "output"),
    [
        ("tq.broker --version", "tq-broker"),
        ("tq.config", "data_dir"),
        ("tq.broker.offline verify .", '"event"'),
    ],
)
def test_released_modules_run_with_python_m(command: str, output: str, tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", *command.split()], cwd=tmp_path, capture_output=True, text=True
    )
    assert output in done.stdout, done.stderr


@pytest.mark.parametrize(
    ("function", "changes"),
    [
        (lambda a, b=1, c=2, *, d=3: None, []),
        (lambda a=0, b=1: None, []),
        (lambda c=0, b=1: None, ["f lost 0:a"]),
        (lambda a: None, ["f lost 1:b=1"]),
        (lambda a, b=2: None, ["f lost 1:b=1"]),
        (lambda a, c=2, b=1: None, ["f lost 1:b=1"]),
        (lambda a, b=1, *, c: None, ["f now requires c"]),
    ],
)
def test_the_comparison_accepts_only_compatible_signatures(function: object, changes: list[str]) -> None:
    old = {"f": surface.of_object(lambda a, b=1: None)}
    assert surface.breaking_changes(old, {"f": surface.of_object(function)}) == changes
