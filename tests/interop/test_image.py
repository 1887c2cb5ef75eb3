"""Builds the container image from the real Dockerfile with buildah, and runs its programs. It needs root.

Containers are isolated by chroot, so they share this machine's network and process ids.
"""

import json
import os
import re
import shutil
import signal
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from lab.builds import run
from lab.container_images import Buildah
from lab.ports import ReservedPort
from lab.processes import Process, broker_address
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tq import Client
from tq.version import VERSION

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="debootstrap and buildah need root")

SERVICES = yaml.safe_load((ROOT / "deploy/compose/compose.yaml").read_text())["services"]
IMAGE = "localhost/tq"


@pytest.fixture(scope="module")
def buildah(tmp_path_factory):
    """Its store holds IMAGE."""
    buildah = Buildah(tmp_path_factory.mktemp("image"))
    try:
        buildah.build_tq(ROOT, IMAGE)
        yield buildah
    finally:
        shutil.rmtree(buildah.directory)


@pytest.fixture(scope="module")
def image(buildah):
    """The image's configuration: its command, user and stop signal."""
    return json.loads(buildah("inspect", "--type=image", IMAGE))["Docker"]["config"]


@pytest.fixture(scope="module")
def inside(buildah, image):
    """The start of a command line that runs a program in a container, as the image's user."""
    container = buildah.create(IMAGE)
    return [*buildah.command, "run", "--isolation=chroot", container, "--", *(image["Entrypoint"] or ())]


def first_process(container):
    """Return the id of the process that buildah started, which is the one that an engine would signal."""
    pid = container.pid
    while Path(f"/proc/{pid}/cmdline").read_text().startswith("buildah"):
        (pid,) = (
            int(child)
            for children in Path(f"/proc/{pid}/task").glob("*/children")
            for child in children.read_text().split()
        )
    return pid


@contextmanager
def started(command, log_path, event, image):
    """Run a container that logs `event` when it is ready. After the block, it must stop cleanly."""
    with Process(command, log_path=log_path) as container:
        container.wait_for_event(event)
        pid = first_process(container)
        try:
            ids = re.findall(r"^[UG]id:\s+(\d+)", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE)
            assert ":".join(ids) == image["User"] != "0:0"
            yield container
        finally:
            os.kill(pid, signal.Signals[image["StopSignal"]])
        assert container.wait() == 0, container.log_tail()


def test_the_image_runs_a_task_and_keeps_its_result_across_a_restart(inside, image, tmp_path):
    with ReservedPort() as rest:
        listeners = ["--host=127.0.0.1", "--port=0", f"--rest-port={rest.number}", "--grpc-port=0"]
        command = [*inside, *image["Cmd"], *listeners]
        with started(command, tmp_path / "broker.log", "ready", image) as broker:
            assert broker.wait_for_event("ready")["data_dir"] in image["Volumes"]
            _, *health_check = SERVICES["broker1"]["healthcheck"]["test"]
            run(*inside, *(word.replace("127.0.0.1:8080", rest.address) for word in health_check))
            address = broker_address(broker)
            worker = [re.sub(r"^host1:.*", address, word) for word in SERVICES["worker"]["command"]]
            with (
                started([*inside, *worker], tmp_path / "worker.log", "ready", image),
                Client(address) as client,
            ):
                task_id = client.submit_task("echo", b"hello")
                assert client.wait_for_result(task_id, timeout=DEADLINE_S) == b"hello"
        assert broker.wait_for_event("stopped")
        with (
            started(command, tmp_path / "broker.log", "ready", image) as broker,
            Client(broker_address(broker)) as client,
        ):
            assert client.wait_for_result(task_id, timeout=DEADLINE_S) == b"hello"


def test_the_image_has_the_dashboard_and_what_backups_and_adapters_import(inside):
    modules = "obstore, tq.broker.stackduck.backend.backend, tq.integrations.rustq.rabbitmq.engine"
    script = f"import {modules}, tq.broker.api.dashboard as dashboard; print(*dashboard.__path__)"
    installed = run(*inside, "python", "-c", script).strip()
    files = run(*inside, "find", installed, "-type", "f", "-printf", r"%P\n").splitlines()
    tracked = run("git", "ls-files", "*.html", "*.js", "*.css", directory=ROOT / "tq/broker/api/dashboard")
    assert set(tracked.splitlines()) <= set(files)
    assert VERSION in run(*inside, "tq-admin", "--version")
