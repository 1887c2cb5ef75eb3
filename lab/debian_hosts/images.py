"""What the hosts are made of. Nothing else in this package uses the network."""

import json
import os
import platform
import sys
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path

from lab import debian
from lab.builds import run

SUITE = "bookworm"
PYTHONS = ("3.11", "3.14")
"""The Python of SUITE, and the one that a deploy downloads."""
PACKAGES = (
    *("systemd", "systemd-sysv", "systemd-container", "dbus", "libpam-systemd", "openssh-server", "sudo"),
    *("python3", "python3-venv", "iproute2", "ca-certificates", "procps", "curl", "openssl"),
)
AS_A_CLOUD_IMAGE = """
useradd --create-home --home-dir /var/lib/admin --uid 1000 --shell /bin/bash --groups sudo,adm admin
echo 'admin ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/admin
chmod 440 /etc/sudoers.d/admin
echo LANG=C.UTF-8 >/etc/default/locale
systemctl enable systemd-networkd systemd-networkd-wait-online
systemctl mask apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer e2scrub_reap.service fstrim.timer
rm /etc/ssh/ssh_host_*
: >/etc/machine-id
"""
SOURCE_ONLY = "pysyncobj"


def system() -> Path:
    return debian.system(SUITE, PACKAGES, AS_A_CLOUD_IMAGE)


def python_download(seen_as: Callable[[Path], Path]) -> Path:
    """Return a list of downloads for uv, whose only Python is conda-forge's.

    seen_as: gives the path under which the hosts read a cached file.
    """

    def make(directory: Path) -> None:
        prefix = directory / "python"
        channel = ("--override-channels", "--channel", "conda-forge")
        run("micromamba", "create", "--yes", "--prefix", prefix, *channel, f"python={PYTHONS[-1]}")
        version = run(prefix / "bin/python", "--version").split()[1]
        run(
            "tar",
            "--create",
            "--gzip",
            "--remove-files",
            "--file",
            "python.tar.gz",
            "python",
            directory=directory,
        )
        (directory / "version").write_text(version)

    directory = debian.cached("python-download", PYTHONS[-1], make)
    version = (directory / "version").read_text()
    download = {
        "name": "cpython",
        "arch": {"family": platform.machine()},
        "os": "linux",
        "libc": "gnu",
        **dict(zip(("major", "minor", "patch"), map(int, version.split(".")), strict=True)),
        "url": seen_as(directory / "python.tar.gz").as_uri(),
    }
    (path := directory / f"downloads-{os.getpid()}.json").write_text(json.dumps({version: download}))
    return path.replace(directory / "downloads.json")


def wheels(checkouts: Sequence[Path], others: Sequence[str]) -> Path:
    """Return a directory with what each checkout needs to be built and run, and with each of `others`."""
    needs = {
        each / "constraints.txt": tomllib.loads((each / "pyproject.toml").read_text())["project"][
            "dependencies"
        ]
        for each in checkouts
    }

    def make(directory: Path) -> None:
        pip = (sys.executable, "-m", "pip", "--disable-pip-version-check")
        download = (*pip, "download", "--only-binary=:all:", "--find-links", directory, "--dest", directory)
        pythons = [f"--python-version={version}" for version in PYTHONS]
        for constraints, declared in needs.items():
            (source,) = (each for each in declared if each.startswith(SOURCE_ONLY))
            run(*pip, "wheel", "--no-deps", "--wheel-dir", directory, "--constraint", constraints, source)
            for python in pythons:
                run(
                    *download,
                    python,
                    "--constraint",
                    constraints,
                    *declared,
                    "setuptools",
                    "wheel",
                    "pip",
                    "uv",
                )
        for python in pythons:
            for each in others:
                run(*download, python, "--no-deps", each)

    pins = [(declared, constraints.read_text()) for constraints, declared in needs.items()]
    return debian.cached("wheels", (pins, others, PYTHONS), make)
