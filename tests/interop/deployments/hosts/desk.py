"""The operator's machine, on which the tests follow the guide."""

import base64
import json
import re
import shlex
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import msgpack

from lab import debian
from lab.debian_hosts import images
from lab.debian_hosts import site as debian_hosts
from lab.processes import Process, ProcessFailed
from tests.interop.deployments.ledger import APPLICATION, ledger
from tests.interop.deployments.pages import blocks_under
from tests.support.paths import ROOT
from tests.support.release import LAST_RELEASE, RELEASES, extract_release
from tests.support.waiting import wait_until

CHECKOUT = ("tq", "deploy", "docs/operations", "pyproject.toml", "constraints.txt", "README.md", "LICENSE")
LIBRARIES = ("humanize==4.9.0", "humanize==4.11.0", "psutil")
"""What the application installs."""
THREE = ("host1", "host2", "host3")
WORKER = "tq-worker@shop"
PRELUDE = """
cd ~/tq
test ! -e .venv || . .venv/bin/activate
test ! -e ~/tq-prod/operator.env || . ~/tq-prod/operator.env
"""
INSTALL_UV = "python3 -m venv uv; uv/bin/pip install -q uv; sudo ln -s ~/uv/bin/uv /usr/local/bin"
AS_THE_APPLICATION = """cd ~/application
env $(cat ~/tq-prod/app.env) TQ_TLS_CA=$HOME/tq-prod/ca.pem PYTHONPATH=libraries ./python -m"""


def commands_under(heading):
    (block,) = blocks_under(heading, "production.md")
    return block


class Desk:
    """Commands run in the checkout `~/tq`, with its virtual environment and the operator's variables."""

    def __init__(self, site):
        self.site = site
        self.hosts = site.hosts
        self.machine = site.add("desk")
        self.machine.run(INSTALL_UV)
        self._sender = None

    def command(self, script):
        return self.machine.command(PRELUDE + script)

    def attempt(self, script, stdin=""):
        return self.machine.attempt(PRELUDE + script, stdin)

    def run(self, script, stdin=""):
        try:
            return self.machine.run(PRELUDE + script, stdin)
        except ProcessFailed as error:
            journals = (f"{name}:\n{host.journal()}" for name, host in self.hosts.items() if name != "desk")
            error.add_note("\n".join(journals))
            raise

    def refusal(self, script):
        """Return all the output of a deploy that must fail."""
        done = self.attempt(f"exec 2>&1\n{script}")
        assert done.returncode == 1, done.stdout
        return done.stdout

    def check_out(self, release=None):
        """Put a release in `~/tq`, or the working tree for None."""
        if release:
            archive = _output("git", "archive", RELEASES[release], *CHECKOUT)
        else:
            files = _output("git", "ls-files", "-co", "--exclude-standard", *CHECKOUT).decode().split()
            archive = _output("tar", "--create", *files)
        _unpack(self.machine, archive, "mkdir -p tq; cd tq; rm -rf -- *; tar --extract")

    def copy_application(self, name, requirements="psutil\n"):
        archive = _output("tar", "--create", "--exclude=__pycache__", "--directory", APPLICATION, "shop")
        _unpack(self.hosts[name], archive, "sudo mkdir -p /srv/shop; sudo tar -xof - -C /srv/shop")
        self.write(name, "/srv/shop/requirements.txt", requirements)

    def write(self, name, path, text, mode="644"):
        self.hosts[name].run(f"sudo install -D -m {mode} /dev/stdin {shlex.quote(path)}", text)

    def set_in_cluster_file(self, name, value):
        """Change a setting that cluster.yaml has, and run `init`."""
        self.run(
            f"sed -i 's|^  {name}: .*|  {name}: {value}|' ~/tq-prod/cluster.yaml; tq-admin init ~/tq-prod"
        )

    def result_of(self, task_type):
        task = json.loads(self.run(f"tq-admin --format json submit --type {task_type} --wait"))
        assert task["status"] == "completed", task
        return msgpack.unpackb(base64.b64decode(task["result"]))

    def members(self):
        """Wait until all have caught up, and return them by name."""
        status = json.loads(self.run("tq-admin cluster-status --wait --format json"))
        return {member["node_id"]: member for member in status["members"]}

    def leader(self):
        (name,) = (name for name, member in self.members().items() if member["role"] == "leader")
        return self.hosts[name]

    def pids(self, unit, names=THREE):
        return [self.hosts[name].show(unit, "MainPID") for name in names]

    def await_worker(self, name):
        """Wait until the worker's present process has registered."""

        def is_ready():
            invocation = self.hosts[name].show(WORKER, "InvocationID")
            journal = self.hosts[name].run(f"journalctl --quiet _SYSTEMD_INVOCATION_ID={invocation}")
            return re.search('"event": "ready"', journal)

        wait_until(is_ready, what=self.hosts[name].journal, every=0.3)

    def start_sender(self):
        """Replace the sender with one that has its own copy of the present SDK."""
        self.stop_sender()
        archive = _output("tar", "--create", "--exclude=__pycache__", "--directory", APPLICATION, "shop")
        _unpack(self.machine, archive, "rm -rf application; mkdir application; tar -xf - -C application")
        self.run("cp -a .venv/lib/python3*/site-packages ~/application/libraries")
        self.run('ln -s "$(readlink -f .venv/bin/python)" ~/application/python')
        command = self.machine.command(f"{AS_THE_APPLICATION} shop.sender")
        self._sender = Process(command, log_path=self.site.sandbox.directory / "sender.log")

    def stop_sender(self):
        if self._sender:
            self._sender.kill()

    def audit(self, ids):
        return self.machine.run(f"{AS_THE_APPLICATION} shop.audit", ids)


@contextmanager
def desk_with(*names):
    """Yield the desk of a site with these empty hosts. Its `ledger` has the application's reports."""
    debian_hosts.check_machine()
    with tempfile.TemporaryDirectory() as directory:
        last = extract_release(Path(directory), LAST_RELEASE, ["pyproject.toml", "constraints.txt"])
        wheels = images.wheels([ROOT, last.path], LIBRARIES)
    with (
        tempfile.TemporaryDirectory(prefix="tq-hosts-") as directory,
        debian_hosts.site(Path(directory, "site"), wheels) as site,
    ):
        desk = Desk(site)
        for name in names:
            site.add(name)
        with ledger(site.sandbox, desk.audit) as desk.ledger:
            try:
                yield desk
            finally:
                desk.stop_sender()


def install_packages(host, suite, *packages):
    files = debian_hosts.path_on_hosts(debian.packages_for(images.system(), suite, packages))
    host.run(f"sudo DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends {files}/*.deb")


def _output(*command):
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout


def _unpack(host, archive, script):
    subprocess.run(host.command(script), input=archive, check=True)
