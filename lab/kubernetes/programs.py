"""Installs Kubernetes and containerd into the cache of `lab.builds`. It starts no service."""

from pathlib import Path

from lab import debian
from lab.builds import cache_directory, run

VERSION = "1.34.3"


def kubernetes() -> Path:
    """Return the directory of Kubernetes' programs, etcd, CoreDNS and runc, which come from conda-forge."""
    prefix = cache_directory() / f"kubernetes-{VERSION}"
    if not all((prefix / "bin" / name).exists() for name in ("kube-apiserver", "kubelet", "coredns", "runc")):
        parts = (f"kubernetes-{part}={VERSION}" for part in ("server", "node", "client"))
        channel = ("--override-channels", "--channel", "conda-forge")
        run("micromamba", "create", "--yes", "--prefix", prefix, *channel, *parts, "etcd", "coredns", "runc")
    return prefix / "bin"


def containerd() -> Path:
    """Return its directory. Debian's package is only unpacked, because installing it starts a service."""

    def unpack(directory: Path) -> None:
        run("apt-get", "download", "containerd", directory=directory)
        (package,) = directory.glob("*.deb")
        run("dpkg", "--extract", package, directory)
        package.unlink()

    return debian.cached("containerd", (), unpack) / "usr/bin"
