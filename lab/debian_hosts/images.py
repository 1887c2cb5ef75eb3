"""What the hosts are made of. Nothing else in this package uses the network."""

import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

from lab import debian
from lab.builds import run

SUITE = "bookworm"
PYTHONS = ("3.11", "3.13")
"""The Python of SUITE, and that of the next Debian release."""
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


def wheels(checkout: Path, others: Sequence[str]) -> Path:
    """Return a directory with what `checkout` needs to be built and run, and with each of `others`."""
    declared = tomllib.loads((checkout / "pyproject.toml").read_text())["project"]["dependencies"]
    constraints = checkout / "constraints.txt"

    def make(directory: Path) -> None:
        pip = (sys.executable, "-m", "pip", "--disable-pip-version-check")
        (source,) = (each for each in declared if each.startswith(SOURCE_ONLY))
        run(*pip, "wheel", "--no-deps", "--wheel-dir", directory, "--constraint", constraints, source)
        download = (*pip, "download", "--only-binary=:all:", "--find-links", directory, "--dest", directory)
        for version in PYTHONS:
            python = f"--python-version={version}"
            run(*download, python, "--constraint", constraints, *declared, "setuptools", "wheel")
            for each in others:
                run(*download, python, "--no-deps", each)

    return debian.cached("wheels", (declared, constraints.read_text(), others, PYTHONS), make)
