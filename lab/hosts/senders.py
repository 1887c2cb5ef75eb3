"""Starts the programs `send.py` and `send.mjs`, and reads what they report."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

from lab.hosts.site import Site, python_of
from lab.processes import ProcessFailed
from lab.shell import run

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
SDK = "packaging/typescript"
KINDS = ("blocking", "async", "node", "celery")
PAUSES_S = {"busy": 0.1, "new": 2.0, "idle": 12.0}
"""The time between two sends, by habit. A `new` sender has another client for each."""


class Send(NamedTuple):
    """One call, in Unix seconds. `error` is empty if the task was acknowledged."""

    began_s: float
    ended_s: float
    error: str


class Sender:
    """A program with default settings that sends to a queue of its own, which has the sender's name."""

    def __init__(
        self, site: Site, tree: Path, kind: str, habit: str, *, has_one_name: bool = False, label: str = ""
    ) -> None:
        self.habit = habit
        self.name = f"{label}{habit}-{kind}{'-one-name' if has_one_name else ''}"
        if kind == "node":
            program = ["node", str(HERE / "send.mjs"), str(sdk_of(tree))]
        else:
            program = [*python_of(tree), str(HERE / "send.py"), kind]
        env = site.env("app", has_one_name=has_one_name)
        self.process = site.start(self.name, *program, habit, str(PAUSES_S[habit]), self.name, env=env)
        self._sends: list[Send] = []
        self._read_to = 0

    def sends(self, since_s: float = 0.0) -> list[Send]:
        """Return the finished calls that began after this time. Raises ProcessFailed if it has exited."""
        if not self.process.is_running:
            raise ProcessFailed(f"{self.name} has exited\n{self.process.log_tail()}")
        with self.process.log_path.open("rb") as log:
            log.seek(self._read_to)
            *lines, unfinished = log.read().split(b"\n")
            self._read_to = log.tell() - len(unfinished)
        self._sends += [Send(**json.loads(line)) for line in lines if line.startswith(b'{"began_s"')]
        return [each for each in self._sends if each.began_s >= since_s]


def sdk_of(tree: Path) -> Path:
    return tree / SDK / "dist" / "index.mjs"


def build_release(commit: str, tree: Path) -> Path:
    """Extract both SDKs of a commit into a new directory, and compile the one for Node."""
    tree.mkdir()
    run("git", "-C", str(ROOT), "archive", "--output", str(tree / "tree.tar"), commit, "tq", SDK)
    run("tar", "-C", str(tree), "-xf", str(tree / "tree.tar"))
    (tree / SDK / "node_modules").symlink_to(ROOT / SDK / "node_modules")
    run(str(ROOT / SDK / "node_modules" / ".bin" / "tsc"), "--noCheck", "--project", str(tree / SDK))
    return tree
