"""A single broker and its worker on one host, whose environments are built, reused and damaged."""

import json
import re

import pytest

from lab.processes import Process
from tests.interop.deployments.hosts.desk import WORKER, commands_under, desk_with, install_packages
from tests.interop.deployments.ledger import NOTHING
from tests.support.waiting import wait_until

DEPLOY_WORKER = "~/tq-prod/deploy.sh worker shop host1"
DEPLOY_BROKER = "~/tq-prod/deploy.sh broker host1"
INCLUDED = "/srv/shop/requirements/base.txt"


@pytest.fixture(scope="module")
def desk():
    with desk_with("host1") as desk:
        desk.check_out()
        desk.run(re.sub(r"[ ,]host[23]", "", commands_under("Install")))
        desk.hosts["host1"].run("sudo systemctl disable --now tq-worker@demo")
        desk.copy_application("host1", requirements="-r requirements/base.txt\n")
        desk.write("host1", INCLUDED, "humanize==4.9.0\n")
        desk.run(commands_under("Run your application"))
        desk.start_sender()
        yield desk


@pytest.fixture
def host(desk):
    return desk.hosts["host1"]


def environments(host):
    return set(host.run("ls /opt/tq/releases").split())


def require_anew(desk, version, why):
    """Change both files, so that every release builds an environment."""
    desk.write("host1", "/srv/shop/requirements.txt", f"-r requirements/base.txt  # {why}\n")
    desk.write("host1", INCLUDED, f"humanize=={version}\n")


def await_pip(host, known):
    """Wait until pip has begun to fill a new environment."""

    def has_begun():
        new = environments(host) - known
        return new and host.attempt(f"ls -d /opt/tq/releases/{new.pop()}/lib/*/site-packages/yaml").stdout

    wait_until(has_begun, what="pip", every=0.05)


def begin_deploy(desk):
    return Process(desk.command(DEPLOY_WORKER), log_path=desk.site.sandbox.directory / "deploy.log")


def await_broker(desk):
    journal = desk.hosts["host1"].journal
    wait_until(lambda: desk.attempt("tq-admin health").returncode == 0, what=journal, every=0.3)


def cut_power_during(deploy, desk):
    desk.hosts["host1"].cut_power()
    deploy.kill()
    desk.hosts["host1"].power_on()
    await_broker(desk)


def test_a_reboot_lets_the_worker_report_its_last_tasks_before_the_broker_stops(desk, host):
    with desk.ledger.counting("a reboot of the only host") as cost:
        submit = """tq-admin --format json submit --type export --payload '["long", 8]'"""
        task_id = json.loads(desk.run(submit))["task_id"]
        desk.ledger.await_start(0, lambda start: start["key"] == "long")
        host.reboot()
        assert desk.audit(task_id) == ""

    assert (cost.lost, cost.repeated) == ([], []), "sends may fail, since the only broker is down"


def test_a_worker_keeps_running_while_the_broker_on_its_host_is_stopped(desk, host):
    worker = host.show(WORKER, "MainPID")

    host.run("sudo systemctl stop tq-broker")
    assert (host.show("tq-broker", "ActiveState"), host.show("tq-broker", "Result")) == (
        "inactive",
        "success",
    )
    assert host.show(WORKER, "MainPID") == worker
    host.run(f"sudo systemctl restart {WORKER}")
    assert (host.show("tq-broker", "ActiveState"), host.show(WORKER, "ActiveState")) == ("inactive", "active")

    desk.run(DEPLOY_BROKER)
    assert desk.result_of("describe")


def test_a_reload_right_after_a_restart_does_not_stop_the_broker_for_good(desk, host):
    host.run("sudo sh -c 'systemctl restart tq-broker && systemctl kill --signal HUP tq-broker'")

    try:
        await_broker(desk)
    finally:
        desk.run(DEPLOY_BROKER)


def test_a_pin_that_is_raised_in_an_included_file_is_installed(desk):
    assert desk.result_of("describe")["humanize"] == "4.9.0"
    desk.write("host1", INCLUDED, "humanize==4.11.0\n")

    with desk.ledger.counting("a new requirement") as cost:
        desk.run(DEPLOY_WORKER)

    assert desk.result_of("describe")["humanize"] == "4.11.0"
    assert cost == NOTHING


def test_requirements_with_hashes_are_checked_and_keep_their_pins(desk, host):
    def hashed(name, version):
        fetch = f"python3 -m venv /tmp/fetch; /tmp/fetch/bin/pip download -q --no-deps -d /tmp/{name}"
        digest = host.run(f"{fetch} {name}=={version}; sha256sum /tmp/{name}/*").split()[0]
        return f"{name}=={version} \\\n    --hash=sha256:{digest}\n"

    before = host.run(f"cat {INCLUDED}")
    try:
        desk.write("host1", INCLUDED, f"humanize==4.9.0 --hash=sha256:{'0' * 64}\n")
        assert "DO NOT MATCH THE HASHES" in desk.refusal(DEPLOY_WORKER)

        desk.write("host1", INCLUDED, hashed("humanize", "4.9.0"))
        desk.run(DEPLOY_WORKER)
        assert desk.result_of("describe")["humanize"] == "4.9.0"
    finally:
        desk.write("host1", INCLUDED, before)
        desk.run(DEPLOY_WORKER)


def test_a_change_of_code_builds_nothing_even_if_it_imports_slowly(desk, host):
    known = environments(host)
    desk.write(
        "host1",
        "/srv/shop/shop/__init__.py",
        "import os, time\ntime.sleep(4)\nos.environ['GREETING'] = 'slow'",
    )

    desk.run(DEPLOY_WORKER)

    assert desk.result_of("describe")["greeting"] == "slow"
    assert environments(host) == known
    desk.write("host1", "/srv/shop/shop/__init__.py", "")


def test_a_worker_that_ends_as_it_was_told_to_is_no_failure(desk):
    desk.run("printf '%s\\n' TQ_BURST=true TQ_QUEUES=empty >~/tq-prod/workers/once.env")

    assert "has ended without an error" in desk.run("~/tq-prod/deploy.sh worker once host1 2>&1")


def test_a_requirement_that_cannot_be_installed_leaves_the_worker_running(desk, host):
    worker = host.show(WORKER, "MainPID")
    require_anew(desk, "0.0.0", "a mistake")

    output = desk.refusal(DEPLOY_WORKER)

    assert "humanize==0.0.0" in output and "host1 failed" in output
    assert host.show(WORKER, "MainPID") == worker


def test_a_deploy_waits_for_the_installation_that_an_interrupted_one_left_running(desk, host):
    known = environments(host)
    require_anew(desk, "4.9.0", "interrupted")

    with desk.ledger.counting("a deploy that is interrupted while pip installs") as cost:
        first = begin_deploy(desk)
        await_pip(host, known)
        first.kill()
        output = desk.run(DEPLOY_WORKER)

    assert "waiting for another installation" in output
    assert desk.result_of("describe")["humanize"] == "4.9.0"
    assert cost == NOTHING


def test_a_deploy_repairs_a_host_that_lost_power_while_pip_installed(desk, host):
    known = environments(host)
    require_anew(desk, "4.11.0", "a power loss")
    host.run("sudo sync --file-system /srv/shop")

    with desk.ledger.counting("a power loss while pip installs") as cost:
        first = begin_deploy(desk)
        await_pip(host, known)
        cut_power_during(first, desk)
        desk.run(DEPLOY_WORKER)

    assert desk.result_of("describe")["humanize"] == "4.11.0"
    assert (cost.failed, cost.lost) == ([], [])


def test_an_environment_is_whole_if_the_power_fails_as_soon_as_it_is_marked_complete(desk, host):
    known = environments(host)
    require_anew(desk, "4.9.0", "a later power loss")
    host.run("sudo sync --file-system /srv/shop")

    first = begin_deploy(desk)
    await_pip(host, known)
    (new,) = environments(host) - known
    # Syncing the mark commits the file system's journal, as any other program's sync would.
    host.run(f"timeout 120 sh -c 'until sudo sync /opt/tq/releases/{new}/complete; do sleep 0.1; done'")
    cut_power_during(first, desk)
    desk.run(DEPLOY_WORKER)

    assert desk.result_of("describe")["humanize"] == "4.9.0"


def pythons_in_use(host):
    pids = (host.show(unit, "MainPID") for unit in ("tq-broker", WORKER))
    return {host.run(f"sudo readlink /proc/{pid}/exe") for pid in pids}


def test_an_upgrade_to_debian_13_leaves_the_downloaded_python_in_use(desk, host):
    (python,) = pythons_in_use(host)
    install_packages(host, "trixie", "python3", "python3-venv", "python3-pip-whl", "python3-setuptools-whl")
    desk.stop_sender()

    host.run(f"sudo systemctl restart {WORKER}; sudo systemctl restart tq-broker")
    await_broker(desk)

    assert desk.result_of("describe")["humanize"]
    assert pythons_in_use(host) == {python}
    assert python.startswith("/opt/tq/pythons/3.14")


def test_debian_13_downloads_its_python_and_changes_nothing_if_it_cannot(desk, host):
    before = pythons_in_use(host)
    desk.run("sed -i '/^uv==/d' ~/tq-prod/packages/constraints.txt")  # as if the release pinned another
    host.run("sudo sed -i 's|/downloads.json|/missing.json|' /etc/uv/uv.toml")

    assert "Install it as /usr/local/bin/python3.14" in desk.refusal(DEPLOY_BROKER)
    assert pythons_in_use(host) == before

    host.run("sudo sed -i 's|/missing.json|/downloads.json|' /etc/uv/uv.toml")
    desk.run(f"{DEPLOY_BROKER}; {DEPLOY_WORKER}")

    assert desk.result_of("describe")["humanize"]
    assert not pythons_in_use(host) & before


def test_a_python_of_the_host_is_preferred(desk, host):
    (downloaded,) = pythons_in_use(host)
    host.run(f"sudo cp -a {downloaded.removesuffix('/bin/python3.14')} /opt/own")
    host.run("sudo ln -s /opt/own/bin/python3.14 /usr/local/bin")

    desk.run(DEPLOY_BROKER)

    assert pythons_in_use(host) == {"/opt/own/bin/python3.14", downloaded}
