"""Prepares a version of tq: its Python package, and its SDK for Node."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from threading import Lock

from tests.support.paths import ROOT
from tests.support.release import extract_release
from tests.support.waiting import DEADLINE_S

TREE = "tree"
"""Names the working tree where a release's version would stand."""
SDK = "packaging/typescript"
BUILD_S_MAX = 3 * DEADLINE_S

_extracting = Lock()


def python_of(version: str, directory: Path) -> tuple[str, ...]:
    """Return the command of an interpreter whose `tq` is the version. A release is kept in `directory`."""
    source = ROOT if version == TREE else directory / version
    with _extracting:
        if not (source / "tq").exists():
            extract_release(source, version)
    slowing = ("-u", "COVERAGE_PROCESS_START", "-u", "PYTHONDONTWRITEBYTECODE")
    return ("env", *slowing, f"PYTHONPATH={source}{os.pathsep}{ROOT}", "PYTHONSAFEPATH=1", sys.executable)


def build_node_sdk(version: str, directory: Path) -> Path:
    """Return the SDK's entry point. A release is compiled into `directory`, with the tree's npm packages."""
    packages = ROOT / SDK / "node_modules"
    if not packages.exists():
        raise FileNotFoundError(f"{packages} is missing; run `make typescript`")
    if version == TREE:
        return ROOT / SDK / "dist" / "index.mjs"
    package = extract_release(directory, version, [SDK]).path / SDK
    (package / "node_modules").symlink_to(packages)
    options = ("--project", package, "--outDir", package / "dist", "--noCheck", "--declaration", "false")
    subprocess.run([packages / ".bin" / "tsc", *options], check=True, timeout=BUILD_S_MAX)
    return package / "dist" / "index.mjs"
