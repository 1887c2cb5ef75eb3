"""A cluster with containerd, kube-proxy and CoreDNS, whose nodes each have their own namespaces and cgroups.

Every node can mount every volume, as with a cloud's disks. Nothing enforces network policies or a volume's
size, and there is no registry.
"""

import json
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from lab.builds import run
from lab.container_images import Buildah
from lab.kubernetes import programs
from lab.processes import wait_until
from lab.sandbox import SYSTEM_PATH, Sandbox, require, sandbox

SCRIPT = Path(__file__).with_name("cluster.sh")
NODES = ("node1", "node2", "node3")
PAUSE_IMAGE = "localhost/pause:local"
VOLUME_COUNT = 6
START_SECONDS_MAX = 900
"""Every node first unpacks the images, which took over five minutes on two busy cores."""
STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "lab", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "kubernetes.io/no-provisioner",
    "volumeBindingMode": "WaitForFirstConsumer",
}


class Cluster:
    """Its commands run outside the cluster, where the names of pods and Services do not resolve."""

    def __init__(self, place: Sandbox) -> None:
        self.sandbox = place

    def run(self, script: str, stdin: str = "") -> str:
        """Return the output of a script that has `kubectl` and tq's programs. Raises ProcessFailed."""
        return self.sandbox.run("bash", "-ec", f"cd $LAB\n{script}", stdin=stdin).removesuffix("\n")

    def succeeds(self, script: str) -> bool:
        return self.sandbox.attempt("bash", "-ec", f"cd $LAB\n{script}").returncode == 0

    def lose_node(self, name: str) -> None:
        """End all that runs on a node, without closing any connection."""
        self.sandbox.run("bash", SCRIPT, "lose_node", name.removeprefix("node"))

    def start_node(self, name: str) -> None:
        self.sandbox.run("bash", SCRIPT, "start_node", name.removeprefix("node"))

    def _start(self) -> None:
        self.sandbox.run("bash", SCRIPT, "start_control_plane")
        self._await("kubectl get serviceaccount default")
        for name in NODES:
            self.start_node(name)
        volumes = (_volume(self.sandbox.directory / f"volume-{number}") for number in range(VOLUME_COUNT))
        self.run("kubectl create -f -", "\n".join(map(json.dumps, (STORAGE_CLASS, *volumes))))
        self._await(f"kubectl wait --for condition=Ready --timeout 1s node {' '.join(NODES)}")

    def _await(self, script: str) -> None:
        def logs() -> str:
            return f"{script} fails\n{self.run('tail --lines 8 */*.log | cut -c -400')}"

        wait_until(lambda: self.succeeds(script), START_SECONDS_MAX, what=logs, every=1)


def _volume(directory: Path) -> dict[str, object]:
    directory.mkdir()
    any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": directory.name},
        "spec": {
            "storageClassName": "lab",
            "capacity": {"storage": "20Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(directory)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
        },
    }


def check_machine() -> None:
    """Raises ProcessFailed, which names what this machine lacks."""
    facilities = {
        "cgroup v1": Path("/sys/fs/cgroup/memory/memory.limit_in_bytes").exists(),
        "the CNI plugins in /usr/lib/cni": Path("/usr/lib/cni/ptp").exists(),
    }
    tools = (
        "micromamba",
        "debootstrap",
        "buildah",
        "catatonit",
        "xtables-legacy-multi",
        "conntrack",
        "openssl",
    )
    require(tools, facilities)


def archive_of(buildah: Buildah, names: Sequence[str]) -> Path:
    """Return an archive of these images, and of the one that every pod needs to hold its namespaces."""
    container = buildah.create("scratch")
    buildah("add", container, str(shutil.which("catatonit")), "/pause")
    buildah("config", "--entrypoint", '["/pause", "-P"]', "--user", "65535:65535", container)
    buildah("commit", "--rm", container, PAUSE_IMAGE)
    layout = buildah.directory / "layout"
    for name in (PAUSE_IMAGE, *names):
        buildah("push", "--disable-compression", name, f"oci:{layout}:{name}")
    archive = buildah.directory / "images.tar"
    run("tar", "--create", "--file", archive, "oci-layout", "index.json", "blobs", directory=layout)
    return archive


@contextmanager
def cluster(directory: Path, images: Path) -> Iterator[Cluster]:
    """Start a cluster whose nodes have the archive `images`. `directory` must not exist."""
    path = (programs.kubernetes(), programs.containerd(), SYSTEM_PATH, Path(sys.executable).parent)
    env = {
        "PATH": ":".join(map(str, path)),
        "IMAGES": str(images),
        "PAUSE_IMAGE": PAUSE_IMAGE,
        "HOME": str(directory),
        "KUBECONFIG": str(directory / "kubeconfig"),
    }
    with sandbox(directory, env) as place:
        started = Cluster(place)
        started._start()
        yield started
