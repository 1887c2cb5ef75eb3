"""Runs Node programs that import the SDK of this checkout."""

import json
import os
import shutil
import subprocess
from pathlib import Path

from lab.processes import Process, program
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S

PACKAGE = ROOT / "packaging" / "typescript"
PRELUDE = 'import * as tq from "tq-sdk"; import assert from "node:assert/strict";\n'
"""A package can import itself by name, so these programs run in its directory."""


def node():
    found = shutil.which("node")
    assert found, "these tests need Node 26"
    assert (PACKAGE / "dist").is_dir(), "run `make typescript` first"
    return found


def path_with_broker():
    """A PATH on which `tq-sdk/testing` finds the broker of this checkout."""
    return os.pathsep.join([str(Path(program("tq-broker")).parent), os.environ["PATH"]])


def pack(directory, scratch):
    """Write the package's tarball into `directory`, and return its path."""
    # Packing compiles, which must not rewrite the files that other tests are loading.
    source = shutil.copytree(PACKAGE, scratch / "sdk", ignore=shutil.ignore_patterns("node_modules", "dist"))
    (source / "node_modules").symlink_to(PACKAGE / "node_modules")
    return directory / run(["npm", "pack", "--silent", "--pack-destination", directory], source).strip()


def run(command, directory=PACKAGE, env=None):
    """Return what the command prints. It must succeed."""
    ended = subprocess.run(
        command, cwd=directory, env=env, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


def evaluate(source, env):
    """Run the body of an async function, and return its result through JSON."""
    program = f"{PRELUDE}console.log(JSON.stringify(await (async () => {{ {source} }})() ?? null));"
    return json.loads(run([node(), "--input-type=module", "--eval", program], env=env))


def start(source, log_path, env):
    command = [node(), "--input-type=module", "--eval", PRELUDE + source]
    return Process(command, log_path=log_path, env=env, directory=PACKAGE)
