"""A cluster that the last release installed is upgraded, and then meets faults. Each test leaves it whole."""

import itertools
import time
from pathlib import Path

import pytest

from tests.interop.deployments.hosts.desk import THREE, WORKER, commands_under, desk_with
from tests.interop.deployments.ledger import NOTHING
from tests.interop.deployments.pages import blocks_under
from tests.support.release import LAST_RELEASE, extract_release
from tq.version import VERSION

WORKER_HOSTS = ("host1", "host2")
DEPLOY_WORKERS = "~/tq-prod/deploy.sh worker shop host1 host2"
DEPLOY_BROKERS = "~/tq-prod/deploy.sh broker host1 host2 host3"
CHANGING_COMMANDS = ("mv", "ln", "touch", "rm", "systemctl")
INSTALLED = """sudo sh -c 'cat /etc/tq/* /etc/systemd/system/tq-*.service | sha256sum
    readlink /usr/local/bin/tq-broker /opt/tq/workers/*
    systemctl show -p MainPID tq-broker tq-worker@shop'"""
WRITES_A_LOG_FILE = 'import logging\nlogging.FileHandler("/var/log/shop/shop.log")\n'


@pytest.fixture(scope="module")
def desk(tmp_path_factory):
    release = extract_release(tmp_path_factory.mktemp("release"), LAST_RELEASE, ["docs/operations"])
    page = release.path / "docs/operations/production.md"
    with desk_with(*THREE) as desk:
        desk.check_out(LAST_RELEASE)
        desk.run(*blocks_under("Install", page))
        desk.hosts["host1"].run("sudo systemctl disable --now tq-worker@demo")
        for name in WORKER_HOSTS:
            desk.copy_application(name, requirements="")
        desk.run(blocks_under("Run your application", page)[0].replace("host1", "host1 host2"))
        desk.start_sender()
        yield desk


def script(name):
    return Path(__file__).with_name(name).read_text()


def listens_at(host, port):
    return bool(host.run(f"ss --no-header --listening --tcp sport = {port}"))


def variables_of_worker(host):
    return host.run(f"sudo cat /proc/{host.show(WORKER, 'MainPID')}/environ").split("\0")


def test_an_upgrade_replaces_brokers_and_workers_and_keeps_keys_certificates_and_settings(desk):
    kept = (
        "cd /etc/tq; sudo cat broker.env broker.key broker.pem ca.pem cluster.yaml worker.env worker-shop.env"
    )
    before = desk.hosts["host1"].run(kept)
    assert {member["version"] for member in desk.members().values()} == {LAST_RELEASE}
    desk.check_out()

    with desk.ledger.counting("an upgrade") as cost:
        desk.run(commands_under("Upgrade").replace("shop host1", "shop host1 host2"))
    desk.start_sender()

    assert {member["version"] for member in desk.members().values()} == {VERSION}
    assert desk.result_of("describe")["tq"] == VERSION
    assert desk.hosts["host1"].run(kept) == before
    assert desk.hosts["host1"].run("sudo find /var/lib/tq -mindepth 1 -perm /o=rwx") == ""
    assert cost == NOTHING


def test_rebooting_a_host_with_the_leader_and_a_worker_costs_nothing(desk):
    desk.run("tq-admin transfer-leadership host1")

    with desk.ledger.counting("a reboot") as cost:
        desk.hosts["host1"].reboot()
        desk.await_worker("host1")
        desk.members()

    assert cost == NOTHING


def test_a_power_loss_of_the_leaders_host_repeats_only_the_tasks_that_ran_there(desk):
    desk.run("tq-admin transfer-leadership host2")

    with desk.ledger.counting("a power loss") as cost:
        desk.ledger.await_start(time.time(), lambda start: start["on"] == "host2" and start["seconds"] > 1)
        desk.hosts["host2"].cut_power()
        assert desk.result_of("describe")
        desk.hosts["host2"].power_on()
        desk.await_worker("host2")
        desk.members()

    assert (cost.failed, cost.lost) == ([], [])
    assert [each for each in cost.repeated if each["on"] != "host2"] == []


def test_a_worker_that_fails_in_its_sandbox_stops_the_deploy_until_a_drop_in_repairs_it(desk):
    for name in WORKER_HOSTS:
        desk.hosts[name].run("sudo install -d -o tq-worker /var/log/shop")
        desk.write(name, "/srv/shop/shop/__init__.py", WRITES_A_LOG_FILE)
    later_host = desk.hosts["host2"].run(INSTALLED)

    with desk.ledger.counting("a worker that cannot start") as cost:
        refused = desk.attempt(DEPLOY_WORKERS)
        is_left_alone = desk.hosts["host2"].run(INSTALLED) == later_host
        for name in WORKER_HOSTS:
            drop_in = "[Service]\nReadWritePaths=/var/log/shop\n"
            desk.write(name, f"/etc/systemd/system/{WORKER}.service.d/override.conf", drop_in)
        desk.run(DEPLOY_WORKERS)

    assert refused.returncode == 1
    assert "host1 failed" in refused.stderr and "Read-only file system" in refused.stderr
    assert is_left_alone
    assert cost == NOTHING
    desk.await_worker("host1")


def test_a_setting_with_which_a_broker_cannot_start_reaches_only_the_first_host(desk):
    later_hosts = [desk.hosts[name].run(INSTALLED) for name in THREE[1:]]

    with desk.ledger.counting("a broker that cannot start") as cost:
        desk.set_in_cluster_file("grpc_port", 22)
        refused = desk.attempt(DEPLOY_BROKERS)
        are_left_alone = [desk.hosts[name].run(INSTALLED) for name in THREE[1:]] == later_hosts
        desk.set_in_cluster_file("grpc_port", 9090)
        desk.run(DEPLOY_BROKERS)

    assert refused.returncode == 1
    assert "the broker on host1" in refused.stderr and "cannot_start" in refused.stderr
    assert are_left_alone
    assert [desk.hosts[name].run(INSTALLED) for name in THREE[1:]] == later_hosts
    assert cost == NOTHING


def test_one_deploy_starts_a_stopped_broker_before_it_restarts_the_others(desk):
    with desk.ledger.counting("a deploy with a broker down") as cost:
        desk.hosts["host2"].run("sudo systemctl stop tq-broker")
        desk.set_in_cluster_file("grpc_port", 9091)
        desk.run(DEPLOY_BROKERS)

    assert all(listens_at(desk.hosts[name], 9091) for name in THREE)
    assert cost == NOTHING


def test_a_deploy_that_loses_any_of_its_connections_either_completes_or_says_so(desk):
    desk.write("desk", "/usr/local/bin/ssh", script("lose_connection.sh"), mode="755")
    deploy = "~/tq-prod/deploy.sh broker host3"

    with desk.ledger.counting("lost connections") as cost:
        for connections in itertools.count():
            port = 9100 + connections
            desk.set_in_cluster_file("grpc_port", port)
            done = desk.attempt(f"echo {connections} >~/connections-left; {deploy}")
            was_not_reached = desk.attempt("rm ~/connections-left").returncode == 0
            if done.returncode:
                assert "host3" in done.stderr.partition("deploy.sh: ")[2], done.stderr
                desk.run(deploy)
            assert listens_at(desk.hosts["host3"], port), f"after connection {connections}: {done}"
            if was_not_reached:
                break

    assert connections >= 3
    assert cost == NOTHING


def interrupt_each_step(desk, host, change, deploy):
    """Yield the number of each step, after a deploy with `change(number)` was killed there and run again."""
    for name in CHANGING_COMMANDS:
        desk.write(host.name, f"/usr/local/sbin/{name}", script("interrupt_install.sh"), mode="755")
    for number in itertools.count():
        change(number)
        desk.write(host.name, "/run/steps-left", str(number))
        done = desk.attempt(deploy)
        if "interrupted before" not in done.stderr:
            assert done.returncode == 0 and number >= 8, done
            host.run("sudo unlink /run/steps-left")
            return
        assert done.returncode and host.name in done.stderr.partition("deploy.sh: ")[2], done
        desk.run(deploy)
        yield number


def test_a_brokers_deploy_that_is_killed_at_any_step_is_completed_by_the_next(desk):
    host = desk.hosts["host3"]

    def change(number):
        desk.set_in_cluster_file("grpc_port", 9200 + number)

    with desk.ledger.counting("interrupted deploys of a broker") as cost:
        for number in interrupt_each_step(desk, host, change, "~/tq-prod/deploy.sh broker host3"):
            assert listens_at(host, 9200 + number)
            assert host.run("ls /etc/tq | grep -e restart-needed -e '.new$' || true") == ""

    assert cost == NOTHING


def test_a_workers_deploy_that_is_killed_at_any_step_is_completed_by_the_next(desk):
    host = desk.hosts["host2"]

    def change(number):
        desk.run(f"sed -i /GREETING/d ~/tq-prod/workers/shop.env; echo GREETING={number} >>$_")

    with desk.ledger.counting("interrupted deploys of a worker") as cost:
        for number in interrupt_each_step(desk, host, change, "~/tq-prod/deploy.sh worker shop host2"):
            assert f"GREETING={number}" in variables_of_worker(host)

    assert cost == NOTHING
