"""The guide from its first command on. The tests run in its order, on the cluster that the first installs."""

import json
import re
import shlex

import pytest

from tests.interop.deployments.hosts.desk import THREE, WORKER, commands_under, desk_with, install_packages
from tests.interop.deployments.ledger import NOTHING
from tests.support.waiting import wait_until

USES_EVERY_API = """
import os, ssl, json, grpc, urllib.request as http
from grpc_health.v1 import health_pb2, health_pb2_grpc

ca = os.environ["TQ_TLS_CA"]
headers = {"authorization": "Bearer " + os.environ["TQ_API_KEY"], "content-type": "application/json"}
parsed_in_a_subprocess = {"task_type": "none", "payload_json": [[number] for number in range(200_000)]}
body = json.dumps(parsed_in_a_subprocess).encode()
request = http.Request("https://host1:8080/api/v1/tasks", body, headers)
http.urlopen(request, context=ssl.create_default_context(cafile=ca))
channel = grpc.secure_channel("host1:9090", grpc.ssl_channel_credentials(open(ca, "rb").read()))
health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=120)
"""


@pytest.fixture(scope="module")
def desk():
    with desk_with(*THREE) as desk:
        desk.check_out()
        yield desk


def metric(desk, host, name):
    """Return the lines of a metric, as Prometheus would read them."""
    options = '--silent --fail --cacert tq-ca.pem --header "Authorization: Bearer $(cat tq.key)"'
    page = desk.run(f"cd ~/tq-prod/prometheus; curl {options} https://{host}:8080/metrics")
    return dict(re.findall(rf"^{name}(\S*) (\S+)$", page, re.MULTILINE))


def test_the_installation_completes_a_task_and_admits_nobody_without_a_key(desk):
    assert re.search(r"status +completed", desk.run(commands_under("Install")))

    assert "AUTHENTICATION_FAILED" in desk.attempt("TQ_API_KEY= tq-admin stats").stderr
    client = "import tq; tq.Client('host1', timeout=20).stats()"
    assert "tls= in Python" in desk.attempt(f"python -Pc {shlex.quote(client)}").stderr
    modes = desk.hosts["host2"].run("stat -c %U:%a /etc/tq/broker.env /etc/tq/broker.key")
    assert modes.split() == ["root:600", "tq:600"]


def test_a_worker_runs_the_application_with_its_settings_and_without_the_brokers_rights(desk):
    desk.hosts["host1"].run("sudo systemctl disable --now tq-worker@demo")
    desk.copy_application("host1")
    *settings, deploy = commands_under("Run your application").splitlines()
    desk.run("; ".join([*settings, "cat >>~/tq-prod/workers/shop.env", deploy]), "export GREETING = a $b\r\n")
    desk.start_sender()

    facts = desk.result_of("describe")
    assert (facts["user"], facts["greeting"], facts["reads_the_brokers_key"]) == ("tq-worker", "a $b", False)


def test_a_broker_and_a_worker_do_their_work_inside_their_sandboxes(desk):
    host = desk.hosts["host1"]
    desk.run("tq-admin transfer-leadership host1")

    assert desk.result_of("ordinary") == "all done"
    desk.run("python -P -", USES_EVERY_API)
    desk.run("tq-admin --broker-addr host1:6379 backup /var/backups/tq/manual")
    host.run("sudo tq-admin verify /var/backups/tq/manual")
    assert metric(desk, "host1", "process_start_time_seconds")
    for unit in ("tq-broker", WORKER):
        status = host.run(f"cat /proc/{host.show(unit, 'MainPID')}/status")
        assert "Seccomp:\t2" in status and "CapBnd:\t0000000000000000" in status
        assert host.show(unit, "NRestarts") == "0"
    assert not re.search("not permitted|Permission denied", host.run("journalctl --unit 'tq-*'"))


def test_the_filter_of_the_logs_shows_a_failed_task_and_no_routine_lines(desk):
    desk.attempt("tq-admin submit --type broken --max-retries 0 --wait")

    def shown():
        lines = desk.hosts["host1"].attempt(commands_under("Read the logs")).stdout.splitlines()
        return any('"broken"' in line for line in lines) and lines

    assert "info" not in {json.loads(line)["level"] for line in wait_until(shown, every=0.3)}


def test_prometheus_scrapes_every_broker(desk):
    install_packages(desk.machine, "bookworm", "prometheus")

    desk.run(commands_under("Monitor"))

    def targets():
        reply = desk.attempt("curl --silent --fail localhost:9090/api/v1/targets").stdout
        return json.loads(reply)["data"]["activeTargets"] if reply else []

    wait_until(lambda: [each["health"] for each in targets()] == ["up"] * 3, what=targets, every=0.5)
    assert "TqBrokerDown" in desk.run("curl --silent --fail localhost:9090/api/v1/rules")


def test_certificates_are_renewed_without_a_restart(desk):
    def expiry():
        return metric(desk, "host3", "tq_certificate_expiry_timestamp_seconds")

    pids = desk.pids("tq-broker")
    before = expiry()

    with desk.ledger.counting("renewing certificates") as cost:
        desk.run(commands_under("Renew certificates"))

    after = wait_until(lambda: (now := expiry()) != before and now, every=0.5)
    renewed = {labels for labels in after if float(after[labels]) > float(before[labels])}
    assert renewed == {'{setting="api.tls_cert_path"}', '{setting="raft.tls_cert"}'}
    assert desk.pids("tq-broker") == pids
    assert cost == NOTHING


def test_the_ca_is_replaced_without_a_restart(desk):
    pids = desk.pids("tq-broker")
    desk.run("cp ~/tq-prod/ca.pem ~/old-ca.pem")

    with desk.ledger.counting("replacing the CA") as cost:
        desk.run(commands_under("Replace the CA"))

    assert desk.pids("tq-broker") == pids
    assert desk.hosts["host3"].run("cat /etc/tq/ca.pem").count("BEGIN CERTIFICATE") == 1
    assert "not trusted" in desk.attempt("TQ_TLS_CA=~/old-ca.pem tq-admin stats").stderr
    assert cost == NOTHING


def test_the_raft_secret_is_replaced(desk):
    """Its restarts also make the sender and the worker verify the new CA."""
    old = desk.run("cat ~/tq-prod/secrets/raft.key")
    worker = desk.pids(WORKER, ["host1"])

    with desk.ledger.counting("replacing the Raft secret") as cost:
        desk.run(commands_under("Replace the Raft secret"))

    new = desk.run("cat ~/tq-prod/secrets/raft.key")
    assert new != old
    for name in THREE:
        assert desk.hosts[name].run("sudo grep SECRET /etc/tq/broker.env") == f"TQ_RAFT_SECRET={new}"
    assert desk.run("stat -c %a ~/tq-prod/secrets/raft.key") == "600"
    assert desk.pids(WORKER, ["host1"]) == worker
    assert cost == NOTHING


def test_settings_and_the_operators_own_key_change_in_one_deploy(desk):
    """The leader does not know the new key while the first host is deployed, so the restarts must wait."""
    pids = desk.pids("tq-broker")
    desk.run("tq-admin transfer-leadership host3")
    desk.run("sed -i 's/24h/10s/; s/keep: 7/keep: 100/' ~/tq-prod/cluster.yaml")
    assert "run `tq-admin init" in desk.refusal("~/tq-prod/deploy.sh broker host1")
    advice = desk.run("openssl rand -hex 24 >~/tq-prod/secrets/operator.key; tq-admin init ~/tq-prod 2>&1")
    (new_hash,) = re.findall(r'key_hash: "(\S+)"', advice)
    text = desk.run("cat ~/tq-prod/cluster.yaml")
    text = re.sub(r'(name: "operator"\s+key_hash: )\S+', rf'\1"{new_hash}"', text)
    desk.run("cat >~/tq-prod/cluster.yaml", f"{text}\n")

    with desk.ledger.counting("changing settings") as cost:
        desk.run(commands_under("Change settings"))
    restarted = desk.pids("tq-broker")
    desk.run(commands_under("Change settings"))

    assert not any(map(str.__eq__, restarted, pids))
    assert desk.pids("tq-broker") == restarted, "a deploy without a change restarts no broker"
    assert cost == NOTHING
    wait_until(
        lambda: float(metric(desk, "host1", "tq_backup_last_success_timestamp_seconds")[""]), every=0.5
    )
    verify = "tq-admin verify $(dirname $(ls /var/backups/tq/host1-*/manifest.json | head -1))"
    assert re.search(r"status +good", desk.hosts["host1"].run(f"sudo sh -c {shlex.quote(verify)}"))


def test_a_new_node_joins_although_it_loses_power_right_after_its_first_deploy(desk):
    host = desk.site.add("host4")
    *install, add = commands_under("Add or remove a node").splitlines()

    with desk.ledger.counting("adding a node") as cost:
        desk.run("\n".join(install))
        host.cut_power()
        host.power_on()
        assert host.show("tq-broker", "ActiveState") == "active"
        desk.run(add)
        roles = ["follower"] * 3 + ["leader"]
        wait_until(lambda: sorted(each["role"] for each in desk.members().values()) == roles, every=0.5)

    assert cost == NOTHING


def test_mistakes_are_refused_with_their_cause_and_change_nothing(desk):
    secret = desk.hosts["host1"].run("sudo cat /etc/tq/broker.env")
    desk.run("tq-admin init --nodes host1,host2,host3 ~/other; echo TQ_APP >~/tq-prod/workers/bad.env")
    for script, cause in {
        "~/other/deploy.sh broker host1": "must hold exactly one wheel",
        "cp -r ~/tq-prod/packages ~/other; ~/other/deploy.sh broker host1": "different TQ_RAFT_SECRET",
        "~/tq-prod/deploy.sh broker host5": "host5 is not one of the nodes",
        "~/tq-prod/deploy.sh worker mail host1": "workers/mail.env is missing",
        "~/tq-prod/deploy.sh worker bad host1": "line 1 of workers/bad.env is not NAME=value",
        "echo 'A=b # c' >~/other/workers/c.env; ~/other/deploy.sh worker c host1": "move the comment",
        "~/other/deploy.sh worker demo host1": "certificate that is not trusted",
        "~/tq-prod/deploy.sh worker shop host5": "host5",
        "chmod 0 ~/tq-prod/packages/constraints.txt; ~/tq-prod/deploy.sh broker host1": "cannot read",
    }.items():
        assert cause in desk.refusal(script)
    assert desk.hosts["host1"].run("sudo cat /etc/tq/broker.env") == secret
    desk.run("ssh host1 cat /etc/tq/ca.pem | cmp - ~/tq-prod/ca.pem")
