"""The units of `tq-admin init` run a broker and ordinary tasks with all their restrictions in force."""

import json
import shutil
import subprocess
import sys
import sysconfig
import uuid
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from lab import network_namespaces
from lab.builds import run
from lab.processes import Process, program
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until

ENVIRONMENT = (
    "PATH=/run/python/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LD_LIBRARY_PATH=/run/python/lib",
    "PYTHONPATH=/run/code:/run/site",
    "XDG_RUNTIME_DIR=/run/user",
)
PEER = "127.0.0.2"
START_PEER = f"""
cd hosts/{PEER}; set -a; . ./broker.env; CA_PATH=../../ca.pem CERT_PATH=broker.pem KEY_PATH=broker.key
tq-broker --config cluster.yaml --data-dir /var/lib/peer >peer.log 2>&1 </dev/null &
"""
"""The cluster's other node, which is not a unit."""
SHOP = """
import ctypes, mmap, multiprocessing, os, pathlib, socket, sqlite3, subprocess, tempfile
import psutil
from tq import App

app = App()

@app.task(name="ordinary", kind="process")
def ordinary():
    with tempfile.TemporaryDirectory() as directory:
        sqlite3.connect(f"{directory}/db").execute("CREATE TABLE orders (id)")
    pathlib.Path(os.environ["STATE_DIRECTORY"], "kept").write_text("kept")
    with multiprocessing.Pool(1) as pool:
        assert pool.map(abs, [-1]) == [1]
    mmap.mmap(-1, 4096, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)  # as a JIT compiler does
    subprocess.run(["unshare", "--user", "--net", "true"], check=True)  # as a browser's sandbox does
    socket.create_connection(("localhost", 6379)).close()
    assert psutil.virtual_memory().total and psutil.net_if_addrs()
    return "all done"
"""
USES_EVERY_API = """
import os, ssl, grpc, httpx
from grpc_health.v1 import health_pb2, health_pb2_grpc

headers = {"authorization": "Bearer " + os.environ["TQ_API_KEY"]}
trusted = ssl.create_default_context(cafile="ca.pem")
rest = httpx.Client(base_url="https://localhost:8080", headers=headers, verify=trusted, timeout=120)
parsed_in_a_subprocess = {"task_type": "none", "payload_json": [[number] for number in range(200_000)]}
reply = rest.post("/api/v1/tasks", json=parsed_in_a_subprocess)
assert reply.is_success, reply.text
assert "process_start_time_seconds" in rest.get("/metrics").text
channel = grpc.secure_channel("localhost:9090", grpc.ssl_channel_credentials(open("ca.pem", "rb").read()))
health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=120)
"""


class Host:
    def __init__(self, machine, deployment):
        self._machine, self._deployment = machine, deployment
        self.log_path = deployment / "units.log"

    def attempt(self, script, stdin=""):
        spaces = f"/proc/{self._machine.pid}/ns"
        enter = [
            "nsenter",
            f"--net={spaces}/net",
            f"--mount={spaces}/mnt",
            f"--pid={spaces}/pid_for_children",
        ]
        shell = ["bash", "-ec", f"cd {self._deployment}; . ./operator.env; {script}"]
        command = [*enter, "env", "-i", *ENVIRONMENT, *shell]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=DEADLINE_S)

    def run(self, script, stdin=""):
        done = self.attempt(script, stdin)
        assert done.returncode == 0, done.stdout + done.stderr + self.logs()
        return done.stdout

    def logs(self):
        return self._machine.log_tail() + (self.log_path.read_text() if self.log_path.exists() else "")

    def await_event(self, name):
        wait_until(lambda: f'"event": "{name}"' in self.logs(), what=self.logs, every=0.1)

    def await_cluster(self):
        wait_until(lambda: self.attempt("tq-admin cluster-status --wait").returncode == 0, what=self.logs)

    def complete_task(self):
        task = json.loads(self.run("tq-admin --format json submit --type ordinary --max-retries 0 --wait"))
        assert task["status"] == "completed", task

    def show(self, unit, name):
        return self.run(f"systemctl --user show --value --property {name} {unit}").strip()


@pytest.fixture
def group():
    """A cgroup v2 group inside this process's own, for systemd to manage."""
    if not (network_namespaces.possible() and shutil.which("systemctl")):
        pytest.skip("needs systemd, root and permission to create namespaces")
    mount = next(each.mountpoint for each in psutil.disk_partitions(all=True) if each.fstype == "cgroup2")
    own = Path("/proc/self/cgroup").read_text().partition("0::/")[2].strip()
    directory = Path(mount, own, f"tq-{uuid.uuid4().hex}")

    def remove():
        for path in sorted(directory.glob("**"), reverse=True):
            with suppress(OSError):  # its last process is still exiting
                path.rmdir()
        return not directory.exists()

    directory.mkdir()
    yield directory
    wait_until(remove)


@pytest.fixture
def host(tmp_path, group):
    deployment = tmp_path / "deployment"
    run(program("tq-admin"), "init", "--nodes", f"localhost,{PEER}", deployment)
    for node, address in (("localhost", "127.0.0.1"), (PEER, PEER)):  # they share a host, and their ports
        settings = deployment / "hosts" / node / "cluster.yaml"
        text = settings.read_text().replace("\nbroker:\n", "\nbroker:\n  host: 0.0.0.0\n")
        settings.write_text(text.replace("0.0.0.0", address))
    (deployment / "shop.py").write_text(SHOP)
    (deployment / "worker-shop.env").write_text("TQ_APP=shop:app\nTQ_CONCURRENCY=auto\n")
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    boot = ["env", "-i", *ENVIRONMENT, "bash", Path(__file__).with_name("boot.sh")]
    paths = [sys.base_prefix, sysconfig.get_path("purelib"), ROOT, deployment, group]
    machine = Process([*unshare, *map(str, boot + paths)], log_path=tmp_path / "boot.log")
    try:
        host = Host(machine, deployment)
        wait_until(lambda: (group / "init.scope").exists() or not machine.is_running, what=host.logs)
        assert machine.is_running, host.logs()
        wait_until(lambda: host.attempt("systemctl --user show").returncode == 0, what=host.logs, every=0.1)
        yield host
    finally:
        machine.kill()  # the kernel then ends every process in the namespace


def test_a_broker_and_a_worker_do_their_work_inside_their_sandboxes(host):
    host.run(START_PEER)
    host.run("systemctl --user start tq-broker")
    host.await_cluster()
    host.run("tq-admin transfer-leadership localhost")
    host.run("systemctl --user start tq-worker@shop")
    for unit in ("tq-broker", "tq-worker@shop"):
        status = host.run(f"cat /proc/{host.show(unit, 'MainPID')}/status")
        assert "Seccomp:\t2" in status and "CapBnd:\t0000000000000000" in status

    host.complete_task()
    host.run("python3 -", USES_EVERY_API)
    host.run("tq-admin --broker-addr localhost:6379 backup /var/backups/tq/manual")
    host.run("tq-admin verify /var/backups/tq/manual")
    host.run("systemctl --user reload tq-broker")
    host.await_event("reloaded")
    host.run("systemctl --user restart tq-broker")
    host.await_cluster()
    host.complete_task()

    assert (host.show("tq-broker", "NRestarts"), host.show("tq-worker@shop", "NRestarts")) == ("0", "0")
    host.run("systemctl --user stop tq-worker@shop && systemctl --user stop tq-broker")
    assert (host.show("tq-broker", "Result"), host.show("tq-worker@shop", "Result")) == ("success",) * 2
    assert "not permitted" not in host.logs() and "Permission denied" not in host.logs()
