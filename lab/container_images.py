"""Builds container images with buildah, without a registry. It needs root and micromamba.

A Debian system from debootstrap, with conda-forge's Python, stands in for the base image of tq's Dockerfile.
"""

import re
import sys
from pathlib import Path

from lab import debian
from lab.builds import run

DOCKERFILE = "deploy/compose/Dockerfile"
PIP_SETTINGS = ("index-url", "extra-index-url", "trusted-host", "proxy", "timeout", "default-timeout")


class Buildah:
    """buildah with a private image store in `directory`. The driver `overlay` is quicker where it works."""

    def __init__(self, directory: Path, driver: str = "vfs") -> None:
        self.directory = directory
        store = ("--root", directory / "store", "--runroot", directory / "run", "--storage-driver", driver)
        self.command = ["unshare", "--mount", "buildah", *map(str, store)]  # so that no mount stays behind
        self._bases: set[str] = set()

    def __call__(self, *arguments: str | Path) -> str:
        return run(*self.command, *arguments).strip()

    def create(self, image: str) -> str:
        return self("from", "--pull-never", image)

    def build(self, dockerfile: Path, context: Path, name: str) -> None:
        options = ("--isolation=chroot", "--pull-never", "--format=docker", *_pip_mounts(self.directory))
        self("build", *options, "--file", dockerfile, "--tag", name, context)

    def build_tq(self, checkout: Path, name: str) -> None:
        (base,) = re.findall(r"^FROM (\S+)", (checkout / DOCKERFILE).read_text(), re.MULTILINE)
        if base not in self._bases:  # so that the images of several checkouts share its layer
            self._build_base(base)
            self._bases.add(base)
        self.build(checkout / DOCKERFILE, checkout, name)

    def _build_base(self, base: str) -> None:
        (version,) = re.findall(r"^python:([\d.]+)-slim$", base)
        container = self.create("scratch")
        self("add", container, debian.system("bookworm", ("ca-certificates",), ":"), "/")
        self("add", container, _python(version), "/usr/local")
        self("config", "--env", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", container)
        self("commit", "--rm", container, base)


def _python(version: str) -> Path:
    """Return a directory with a Python and its pip that work in /usr/local, as in Python's own images."""

    def make(directory: Path) -> None:
        place = ("--prefix", directory / "local", "--relocate-prefix", "/usr/local", "--always-copy")
        channel = ("--override-channels", "--channel", "conda-forge")
        run("micromamba", "create", "--yes", *place, *channel, f"python={version}", "pip")

    return debian.cached("python", version, make) / "local"


def _pip_mounts(directory: Path) -> list[str]:
    """Return the options that lend this machine's package index and CAs to a build, but not to the image."""
    lines = run(sys.executable, "-m", "pip", "config", "list").splitlines()
    settings = {}
    for line in sorted(lines, key=lambda line: line.startswith(":env:")):  # the environment wins
        name, _, value = line.partition("=")
        settings[name.rpartition(".")[2]] = value.strip("'").replace(r"\n", " ")
    kept = {name: settings[name] for name in PIP_SETTINGS if name in settings}
    mounts = []
    if "cert" in settings:
        kept["cert"] = "/run/pip-ca.pem"
        mounts.append(f"--volume={settings['cert']}:{kept['cert']}:ro")
    file = directory / "pip.conf"
    file.write_text("[global]\n" + "".join(f"{name} = {value}\n" for name, value in kept.items()))
    return [*mounts, f"--volume={file}:/etc/pip.conf:ro"]
