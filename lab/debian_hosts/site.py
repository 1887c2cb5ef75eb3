"""Hosts on one network, with a name server and a package index.

The names are `host1` to `host9`, and `desk`, from which the user admin can log in to the others with SSH.
That user has passwordless sudo. The hosts share this machine's kernel and clock, and have no memory
controller, so `MemoryMax=` and `OOMPolicy=` have no effect.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lab.builds import cache_directory
from lab.debian_hosts import images
from lab.processes import READY_SECONDS_MAX, ProcessFailed, wait_until
from lab.sandbox import Sandbox, require, sandbox

SCRIPT = Path(__file__).with_name("hosts.sh")
CACHE_ON_HOSTS = Path("/var/cache/lab")
LOG_LINES = 25


class Host:
    def __init__(self, place: Sandbox, name: str) -> None:
        self.name = name
        self._sandbox = place

    def command(self, script: str) -> list[str]:
        """Return a command line that runs a script with `bash -e`, as admin."""
        return self._sandbox.command("bash", SCRIPT, "shell", self.name, script)

    def attempt(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return self._sandbox.attempt("bash", SCRIPT, "shell", self.name, script, stdin=stdin)

    def run(self, script: str, stdin: str = "") -> str:
        """Return the script's output, without its last line break. Raises ProcessFailed."""
        done = self.attempt(script, stdin)
        if done.returncode:
            raise ProcessFailed(f"{self.name}: {script}\n{done.stdout}{done.stderr}")
        return done.stdout.removesuffix("\n")

    def show(self, unit: str, name: str) -> str:
        """Return a property of a systemd unit."""
        return self.run(f"systemctl show --value --property {name} {unit}")

    def journal(self) -> str:
        return self.attempt(f"journalctl --lines {LOG_LINES} --unit 'tq-*'").stdout

    def create(self) -> None:
        """Give the host a new disk, and boot it."""
        self._do("create")
        self.power_on()

    def power_on(self) -> None:
        self._do("power_on")
        self._await_boot()

    def cut_power(self) -> None:
        """Lose everything that was not synced, without closing any connection."""
        self._do("cut_power")

    def reboot(self) -> None:
        self._do("reboot")
        self._await_boot()

    def _do(self, verb: str) -> None:
        self._sandbox.run("bash", SCRIPT, verb, self.name)

    def _await_boot(self) -> None:
        log = self._sandbox.directory / f"{self.name}.log"
        wait_until(
            lambda: self.attempt("systemctl is-active multi-user.target").returncode == 0,
            READY_SECONDS_MAX,
            what=lambda: f"{self.name} has not booted\n{log.read_text(errors='replace')[-3000:]}",
            every=0.3,
        )


class Site:
    def __init__(self, place: Sandbox) -> None:
        self.sandbox = place
        self.hosts: dict[str, Host] = {}

    def add(self, name: str) -> Host:
        self.hosts[name] = Host(self.sandbox, name)
        self.hosts[name].create()
        return self.hosts[name]


def path_on_hosts(cached: Path) -> Path:
    """Return where the hosts can read a path in the cache of `lab.builds`."""
    return CACHE_ON_HOSTS / cached.relative_to(cache_directory())


def check_machine() -> None:
    """Raises ProcessFailed, which names what this machine lacks."""
    facilities = {
        "loop devices": Path("/dev/loop-control").exists(),
        "a mounted cgroup v2 hierarchy": " cgroup2 " in Path("/proc/mounts").read_text(),
    }
    require(("debootstrap", "dnsmasq", "micromamba", "mkfs.ext4", "losetup", "ssh-keygen"), facilities)


@contextmanager
def site(directory: Path, wheels: Path) -> Iterator[Site]:
    """Start the network, whose package index serves `wheels`. `directory` must not exist."""
    paths = {
        "SYSTEM": images.system(),
        "WHEELS": wheels,
        "CACHE": cache_directory(),
        "PYTHON": sys.executable,
        "DOWNLOADS": path_on_hosts(images.python_download(path_on_hosts)),
    }
    with sandbox(directory, {name: str(path) for name, path in paths.items()}) as place:
        place.run("bash", SCRIPT, "start_network")
        yield Site(place)
