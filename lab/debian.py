"""Debian systems and packages from the machine's own mirror, for container images and test hosts.

They are kept in the cache of `lab.builds`, under names that cover their inputs. Making them needs root.
"""

import fcntl
import hashlib
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

from lab.builds import cache_directory, run

KEYRING = "usr/share/keyrings/debian-archive-keyring.gpg"
CHROOT_PATH = "PATH=/usr/sbin:/usr/bin:/sbin:/bin"


def cached(name: str, inputs: object, make: Callable[[Path], None]) -> Path:
    """Return a directory that `make` has filled, now or in an earlier call with the same inputs."""
    directory = cache_directory() / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:8]}"
    partial = directory.with_name(f"{directory.name}.partial")
    with directory.with_name(f"{directory.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            make(partial)
            partial.rename(directory)
    return directory


def system(suite: str, packages: Sequence[str], script: str) -> Path:
    """Return the root directory of a minimal system with these packages, in which `script` has run."""

    def make(root: Path) -> None:
        private = ("unshare", "--mount", "--pid", "--fork")  # so that a failure leaves no mount behind
        include = f"--include={','.join(packages)}"
        run(*private, "--mount-proc", "debootstrap", "--variant=minbase", include, suite, root, _mirror())
        run(*private, "chroot", root, "env", "-i", CHROOT_PATH, "sh", "-ec", f"{script}\napt-get clean")

    return cached(f"debian-{suite}", (packages, script), make)


def packages_for(root: Path, suite: str, packages: Sequence[str]) -> Path:
    """Return a directory with the files that the system at `root` needs to install packages of `suite`."""

    def make(directory: Path) -> None:
        state = directory / "apt"
        for each in (directory / "partial", state / "lists/partial", state / "parts"):
            each.mkdir(parents=True)
        (state / "sources.list").write_text(f"deb [signed-by={root / KEYRING}] {_mirror()} {suite} main\n")
        settings = {
            "Dir::Etc::Parts": state / "parts",  # so that no hook of this machine runs
            "Dir::Etc::SourceParts": state / "parts",
            "Dir::Etc::SourceList": state / "sources.list",
            "Dir::State::Lists": state / "lists",
            "Dir::State::Status": root / "var/lib/dpkg/status",
            "Dir::State::extended_states": state / "states",
            "Dir::Cache": state / "parts",
            "Dir::Cache::Archives": directory,
            "APT::Sandbox::User": "root",
            "Debug::NoLocking": "true",
        }
        (state / "apt.conf").write_text("".join(f'{name} "{value}";\n' for name, value in settings.items()))
        env = {"APT_CONFIG": str(state / "apt.conf")}
        run("apt-get", "update", env=env)
        run("apt-get", "install", "--yes", "--download-only", "--no-install-recommends", *packages, env=env)
        shutil.rmtree(state)

    return cached(f"packages-{suite}", (root.name, packages), make)


def _mirror() -> str:
    return run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()[0]
