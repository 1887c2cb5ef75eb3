"""Builds the TypeScript SDK of a release, and describes the public surface of a built one."""

from __future__ import annotations

from pathlib import Path

from tests.conformance.node import PACKAGE, node, run
from tests.integration.compatibility import surface
from tests.support.release import extract_release

SDK = "packaging/typescript"


def build_release(directory: Path, version: str) -> Path:
    """Return the package's directory. It borrows the compiler and dependency of `make typescript`."""
    package = extract_release(directory, version, [SDK]).path / SDK
    (package / "node_modules").symlink_to(PACKAGE / "node_modules")
    run([package / "node_modules/.bin/tsc", "--noCheck"], package)
    return package


def describe(package: Path) -> surface.Surface:
    return surface.parse(run([node(), Path(__file__).with_name("surface.mjs")], package))
