"""A place in which a lab can start whole machines, and which leaves nothing behind.

It has its own network, mounts, process ids and cgroups. The network has no route out. Everything in it ends
when the sandbox is closed, or when the process that opened it dies.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from lab.processes import ProcessFailed

SCRIPT = Path(__file__).with_suffix(".sh")
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
COMMAND_SECONDS_MAX = 900
GATEWAY = "10.77.0.1"
"""The sandbox's own address, at which the machines in it reach its servers."""


class Sandbox:
    """`directory` is for the files of what runs inside, and is deleted with the sandbox."""

    def __init__(self, directory: Path, env: Mapping[str, str]) -> None:
        self.directory = directory
        self._env = {"PATH": SYSTEM_PATH, "LAB": str(directory), "GATEWAY": GATEWAY, **env}

    def command(self, *words: str | Path) -> list[str]:
        """Return a command line that runs `words` inside, with none of the caller's variables."""
        variables = (f"{name}={value}" for name, value in self._env.items())
        return ["bash", str(SCRIPT), "enter", str(self.directory), "env", "-i", *variables, *map(str, words)]

    def attempt(self, *words: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.command(*words),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )

    def run(self, *words: str | Path, stdin: str = "") -> str:
        """Return the command's output. Raises ProcessFailed."""
        done = self.attempt(*words, stdin=stdin)
        if done.returncode:
            command = " ".join(map(str, words))
            raise ProcessFailed(f"{command}\nended with {done.returncode}\n{done.stdout}{done.stderr}")
        return done.stdout


def require(programs: Sequence[str], facilities: Mapping[str, bool]) -> None:
    """Raise ProcessFailed with everything that this machine lacks, also of what any sandbox needs."""
    path = f"{os.environ['PATH']}:{SYSTEM_PATH}"
    needed = (*programs, "unshare", "nsenter", "findmnt", "pgrep", "ip")
    missing = [f"the program {name}" for name in needed if shutil.which(name, path=path) is None]
    missing += [name for name, is_there in {"root": os.geteuid() == 0, **facilities}.items() if not is_there]
    if missing:
        raise ProcessFailed(f"these tests need {', '.join(missing)}")


@contextmanager
def sandbox(directory: Path, env: Mapping[str, str]) -> Iterator[Sandbox]:
    """`directory` must not exist. `env` holds variables for every command inside."""
    holder = subprocess.Popen(
        ["bash", SCRIPT, "hold", directory],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    assert holder.stdout is not None
    try:
        is_ready = holder.stdout.readline() == "ready\n"
        if is_ready:
            yield Sandbox(directory, env)
    finally:
        _, errors = holder.communicate()
    if not is_ready:
        raise ProcessFailed(f"these tests need the right to create namespaces and cgroups: {errors}")
    if directory.exists():
        raise ProcessFailed(f"a cgroup in {directory / 'cgroups'} is still in use")
