"""Follows docs/operations/production.md as printed, on hosts that are namespaces.

See `hosts/` for the stand-ins.
"""

from __future__ import annotations

import compileall
import json
import re
import shlex
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from lab import network_namespaces
from lab.processes import Process
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

HOSTS = ("host1", "host2", "host3", "host4")
SECONDS_MAX = 1_800
ENVIRONMENT = (
    "PATH=/run/bin:/run/python/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME=/run/home",
    "LD_LIBRARY_PATH=/run/python/lib",
    "PYTHONPATH=/run/dependencies",
    "PIP_CONFIG_FILE=/dev/null",
    "PIP_NO_INDEX=1",
    "PIP_NO_BUILD_ISOLATION=0",  # pip reads this as the value of build isolation
)
APP = """
import getpass, os
from tq import App

app = App()

@app.task(name="child")
def child():
    return [getpass.getuser(), os.environ["GREETING"], os.access("/etc/tq/broker.key", os.R_OK)]

@app.task(name="parent")
def parent():
    return child.send().result(timeout=60)
"""
LOAD = """
import os, time, shop.tasks
while not os.path.exists("/run/home/stop"):
    assert shop.tasks.child.send().result(timeout=120)[0] == "tq-worker"
    with open("/run/home/completed", "a") as completed:
        completed.write(".")
    time.sleep(0.5)
"""
SCRAPE = """
import ssl, sys, urllib.request as http
request = http.Request(sys.argv[1], headers={"Authorization": "Bearer " + open("tq.key").read().strip()})
print(http.urlopen(request, context=ssl.create_default_context(cafile="tq-ca.pem")).read().decode())
"""

pytestmark = pytest.mark.timeout(SECONDS_MAX)


def commands_under(heading):
    section = (
        (ROOT / "docs/operations/production.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    )
    (block,) = re.findall(r"^```\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    return block


class Operator:
    """A shell on the operator's machine, in the checkout."""

    def __init__(self, pid):
        spaces = (f"--net=/proc/{pid}/ns/net", f"--mount=/proc/{pid}/ns/mnt")
        self._enter = [
            "nsenter",
            *spaces,
            f"--pid=/proc/{pid}/ns/pid_for_children",
            "env",
            "-i",
            *ENVIRONMENT,
        ]
        self.prelude = ""

    def attempt(self, script, stdin=""):
        command = [*self._enter, "bash", "-ec", f"cd /run/checkout\n{self.prelude}\n{script}"]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=SECONDS_MAX)

    def run(self, script, stdin=""):
        done = self.attempt(script, stdin)
        if done.returncode:
            logs = self.attempt("tail -n 8 /run/hosts/*/upper/var/log/tq-*.log").stdout
            pytest.fail(f"{script}\n{done.stdout}{done.stderr}{logs}")
        return done.stdout

    def run_in_shop(self, program):
        """Run Python on host1, with the application's code and settings."""
        remote = f"cd /srv/shop; env $(cat) /opt/tq/workers/shop/bin/python -c {shlex.quote(program)}"
        return self.run(f"ssh host1 {shlex.quote(remote)} <~/tq-prod/app.env")

    def broker_pids(self):
        return self.run("for n in 1 2 3; do ssh host$n cat /var/tq-broker.pid; echo; done").split()

    def metric(self, host, name):
        page = self.run(f"cd ~/tq-prod/prometheus; python - https://{host}:8080/metrics", SCRAPE)
        (family,) = (each for each in text_string_to_metric_families(page) if each.name == name)
        return {sample.labels.get("setting"): sample.value for sample in family.samples}


@pytest.fixture
def operator(tmp_path):
    if not network_namespaces.possible():
        pytest.skip("needs root and permission to create namespaces")
    # The hosts cannot write bytecode there, so every build of tq would compile setuptools three times.
    compileall.compile_dir(Path(sysconfig.get_path("purelib"), "setuptools"), quiet=2)
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    boot = ["bash", str(Path(__file__).with_name("hosts") / "boot.sh")]
    paths = [sys.base_prefix, sysconfig.get_path("purelib"), str(ROOT)]
    machines = Process([*unshare, *boot, *paths, *HOSTS], log_path=tmp_path / "boot.log")
    try:
        machines.wait_for_event("ready")
        operator = Operator(machines.pid)
        operator.run("cat >/run/environment", "\n".join(ENVIRONMENT))
        yield operator
    finally:
        machines.kill()  # the kernel then ends every process in the namespace


def test_the_installation_takes_at_most_ten_commands():
    block = commands_under("Install")

    assert len(block.splitlines()) <= 10
    assert not re.search(r"[;&|]|\bfor\b", block)


def test_the_guide_works_as_printed(operator):
    """One test, because each step builds on the cluster of the one before."""
    install(operator)
    run_an_application(operator)
    renew_certificates(operator)
    with load(operator):
        replace_the_ca(operator)
        replace_the_raft_secret(operator)  # its restarts make the sender and the worker verify the new CA
    change_settings_and_upgrade(operator)
    add_a_node(operator)
    refuse_mistakes(operator)


def install(operator):
    assert re.search(r"status +completed", operator.run(commands_under("Install")))

    operator.prelude = ". .venv/bin/activate; . ~/tq-prod/operator.env"
    assert "AUTHENTICATION_FAILED" in operator.attempt("TQ_API_KEY= tq-admin stats").stderr
    client = "import tq; tq.Client('host1', timeout=20).stats()"
    assert "tls= in Python" in operator.attempt(f"python -Pc {shlex.quote(client)}").stderr
    modes = operator.run("ssh host2 stat -c %U:%a /etc/tq/broker.env /etc/tq/broker.key")
    assert modes.split() == ["root:600", "tq:600"]


def run_an_application(operator):
    operator.run("ssh host1 'mkdir -p /srv/shop/shop; cat >/srv/shop/shop/tasks.py'", APP)
    operator.run("ssh host1 'echo msgpack >/srv/shop/requirements.txt'")
    *settings, deploy = commands_under("Run your application").splitlines()
    write_settings = "; ".join(settings)
    operator.run(
        f"{write_settings}; cat >>~/tq-prod/workers/shop.env; {deploy}", "export GREETING = a $b\r\n"
    )

    send = "import shop.tasks as t; print(t.parent.send().result(timeout=120))"
    assert operator.run_in_shop(send).strip() == "['tq-worker', 'a $b', False]"


def renew_certificates(operator):
    def expiry():
        return operator.metric("host3", "tq_certificate_expiry_timestamp_seconds")

    pids, before = operator.broker_pids(), expiry()

    operator.run(commands_under("Renew certificates"))

    after = wait_until(lambda: (now := expiry()) != before and now, every=0.5)
    assert {name for name in after if after[name] > before[name]} == {"api.tls_cert_path", "raft.tls_cert"}
    assert operator.broker_pids() == pids


@contextmanager
def load(operator):
    """One sender and one worker complete tasks before, during and after the block, and none fails."""

    def wait_for_a_task():
        operator.run(": >~/completed")
        wait_until(lambda: sender.done() or operator.run("cat ~/completed"), every=0.2)

    worker_pid = operator.run("ssh host1 cat /var/tq-worker@shop.pid")
    with ThreadPoolExecutor() as threads:
        sender = threads.submit(operator.run_in_shop, LOAD)
        try:
            wait_for_a_task()
            yield
            wait_for_a_task()
        finally:
            operator.run("touch ~/stop")
        sender.result()
    assert operator.run("ssh host1 cat /var/tq-worker@shop.pid") == worker_pid


def replace_the_ca(operator):
    pids = operator.broker_pids()
    operator.run("cp ~/tq-prod/ca.pem ~/old-ca.pem")

    operator.run(commands_under("Replace the CA"))

    assert operator.broker_pids() == pids
    assert operator.run("ssh host3 cat /etc/tq/ca.pem").count("BEGIN CERTIFICATE") == 1
    assert "not trusted" in operator.attempt("TQ_TLS_CA=~/old-ca.pem tq-admin stats").stderr
    operator.run("tq-admin cluster-status --wait")


def replace_the_raft_secret(operator):
    old = operator.run("cat ~/tq-prod/secrets/raft.key").strip()

    operator.run(commands_under("Replace the Raft secret"))

    new = operator.run("cat ~/tq-prod/secrets/raft.key").strip()
    assert new != old
    for host in HOSTS[:3]:
        assert operator.run(f"ssh {host} grep SECRET /etc/tq/broker.env") == f"TQ_RAFT_SECRET={new}\n"
    assert operator.run("stat -c %a ~/tq-prod/secrets/raft.key") == "600\n"


def change_settings_and_upgrade(operator):
    """Both at once, to save a rolling restart."""
    pids, release = operator.broker_pids(), operator.run("ssh host2 readlink /usr/local/bin/tq-broker")
    operator.run("sed -i 's/24h/10s/; s/keep: 7/keep: 100/' ~/tq-prod/cluster.yaml")
    assert "run `tq-admin init" in operator.attempt("~/tq-prod/deploy.sh broker host1").stderr

    operator.run(f"echo '# a new release' >>tq/version.py\n{commands_under('Upgrade')}")
    restarted = operator.broker_pids()
    operator.run(commands_under("Change settings"))

    assert not set(restarted) & set(pids)
    assert operator.broker_pids() == restarted, "nothing has changed since the upgrade"
    assert operator.run("ssh host2 readlink /usr/local/bin/tq-broker") != release
    wait_until(lambda: operator.metric("host1", "tq_backup_last_success_timestamp_seconds")[None], every=0.5)
    verify = "tq-admin verify $(dirname $(ls /var/backups/tq/host1-*/manifest.json | head -1))"
    assert re.search(r"status +good", operator.run(f"ssh host1 {shlex.quote(verify)}"))


def add_a_node(operator):
    operator.run(commands_under("Add or remove a node"))

    def roles():
        status = json.loads(operator.run("tq-admin cluster-status --wait --format json"))
        return sorted(member["role"] for member in status["members"])

    wait_until(lambda: roles() == ["follower"] * 3 + ["leader"], every=0.5)
    assert re.search(r"status +completed", operator.run("tq-admin submit --type echo --wait"))


def refuse_mistakes(operator):
    secret = operator.run("ssh host1 cat /etc/tq/broker.env")
    operator.run("tq-admin init --nodes host1,host2,host3 ~/other; echo TQ_APP >~/tq-prod/workers/bad.env")
    for script, cause in {
        "~/other/deploy.sh broker host1": "must hold exactly one wheel",
        "cp -r ~/tq-prod/packages ~/other; ~/other/deploy.sh broker host1": "different TQ_RAFT_SECRET",
        "~/tq-prod/deploy.sh broker host5": "host5 is not one of the nodes",
        "~/tq-prod/deploy.sh worker mail host1": "workers/mail.env is missing",
        "~/tq-prod/deploy.sh worker bad host1": "line 1 of workers/bad.env is not NAME=value",
        "echo 'A=b # c' >~/other/workers/c.env; ~/other/deploy.sh worker c host1": "move the comment",
        "~/other/deploy.sh worker demo host1": "certificate that is not trusted",
    }.items():
        done = operator.attempt(script)
        assert done.returncode == 1 and cause in done.stdout + done.stderr, done
    assert operator.run("ssh host1 cat /etc/tq/broker.env") == secret
    operator.run("ssh host1 cat /etc/tq/ca.pem | cmp - ~/tq-prod/ca.pem")
