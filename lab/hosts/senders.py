"""Starts the programs `send.py` and `send.mjs`, and reads what they report."""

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
PAUSES_S = {"crowd": 0.01, "steady": 0.05, "busy": 0.1, "new": 2.0, "idle": 12.0}
"""The time between two sends, by habit. A `new` sender has another client for each.

A `crowd` is 50 blocking or Node clients that take turns, and whose calls overlap. In Node, a `busy` sender's
calls overlap too, and it and an `idle` one send large tasks.
"""


class Send(NamedTuple):
    """One call, in Unix seconds. `error` is empty if the task was acknowledged."""

    began_s: float
    ended_s: float
    error: str
    task_id: str


class Sender:
    """A program with default settings that sends to a queue of its own, which has the sender's name."""

    def __init__(
        self, site: Site, tree: Path, kind: str, habit: str, form: str = "listed", *, label: str = ""
    ) -> None:
        self.kind = kind
        self.habit = habit
        self.form = form
        self.name = f"{label}{habit}-{kind}-{form}"
        if kind == "node":
            program = ["node", str(HERE / "send.mjs"), str(sdk_of(tree))]
        else:
            program = [*python_of(tree), str(HERE / "send.py"), kind]
        env = site.env("app", form)
        self.process = site.start(self.name, *program, habit, str(PAUSES_S[habit]), self.name, env=env)
        self._sends: list[Send] = []
        self._read_to = 0
        self._is_stopped = False

    def stop(self) -> None:
        """Let the program finish its calls and exit, so that `sends` is complete."""
        self.process.terminate()
        self._is_stopped = self.process.wait() == 0

    def successes_s(self) -> list[float]:
        """Return the Unix times of its acknowledgements."""
        return [each.ended_s for each in self.sends() if not each.error]

    def sends(self, since_s: float = 0.0) -> list[Send]:
        """Return the finished calls that began after this time. Raises ProcessFailed if it has crashed."""
        if not (self._is_stopped or self.process.is_running):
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
