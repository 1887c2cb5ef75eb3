"""What a real broker protects without being asked."""

import json
import os
import signal
import stat
import subprocess

import httpx
import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from lab import processes
from lab.ports import ReservedPort
from lab.processes import TCP_ONLY, broker_address, program
from tests.support.brokers import start_broker
from tq import Client


def with_umask(umask, name):
    return ("sh", "-c", f'umask {umask} && exec "$@"', "sh", program(name))


def access_of_others(*roots):
    """The permissions that the group and other users have anywhere below these directories."""
    modes = {stat.S_IMODE(path.stat().st_mode) for root in roots for path in (root, *root.rglob("*"))}
    return {who for who, bits in (("group", 0o070), ("others", 0o007)) for mode in modes if mode & bits}


@pytest.mark.parametrize(("umask", "access"), [("022", set()), ("027", {"group"})])
def test_other_users_cannot_read_data_backups_or_what_is_restored(tmp_path, umask, access):
    data, backups, restored = (tmp_path / name for name in ("data", "backups", "restored"))
    backups.mkdir()

    def start():
        return start_broker(tmp_path, *TCP_ONLY, command=with_umask(umask, "tq-broker"))

    with start() as broker, Client(broker_address(broker)) as client:
        client.submit_task("secret", b"argument")
        client.backup(str(backups / "first"))
    (backup,) = backups.iterdir()
    restore = ("restore", next(backup.rglob("store")).parent, "--data-dir", restored)
    subprocess.run([*with_umask(umask, "tq-admin"), *restore], check=True, capture_output=True)
    assert [access_of_others(each) for each in (data, backup, restored)] == [access] * 3

    opened = [data / "store", data / "journal"]
    for each in opened:
        each.chmod(0o755)
    with start() as broker:
        broker.wait_for_event("ready")
    assert [access_of_others(each) for each in opened] == [access] * 2


def test_a_backup_follows_the_umask_although_its_tables_were_restored_under_another(tmp_path):
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    with start_broker(tmp_path / "first", *TCP_ONLY) as broker, Client(broker_address(broker)) as client:
        client.submit_task("secret", b"argument")
        first = client.backup(str(tmp_path / "one")).directory
    restore = ("restore", first, "--data-dir", tmp_path / "second/data")
    subprocess.run([*with_umask("077", "tq-admin"), *restore], check=True, capture_output=True)

    second = start_broker(tmp_path / "second", *TCP_ONLY, command=with_umask("027", "tq-broker"))
    with second, Client(broker_address(second)) as client:
        client.backup(str(tmp_path / "two"))

    files = [path for path in (tmp_path / "two").rglob("*") if path.is_file()]
    assert any(path.suffix == ".sst" for path in files)
    assert {stat.S_IMODE(path.stat().st_mode) for path in files} == {0o640}


def test_a_page_under_a_strangers_name_cannot_read_or_subscribe(tmp_path):
    page = {"host": "page.example", "accept-language": "en"}
    with start_broker(tmp_path) as broker:
        address = broker.wait_for_event("ready")["addresses"]["rest"]
        with httpx.Client(base_url=f"http://{address}", trust_env=False) as http:
            for path in ("/api/v1/tasks", "/ns/default/api/v1/stats", "/metrics", "/"):
                assert http.get(path, headers=page).status_code == 403
                assert http.get(path, headers={"host": "page.example"}).status_code == 200
            signed_in = http.get("/api/v1/tasks", headers={"x-tq-user": "anyone@example.com"})
        with pytest.raises(InvalidStatus, match="403"):
            forwarded = {"x-forwarded-host": "page.example", "accept-language": "en"}
            connect(f"ws://{address}/api/v1/events", additional_headers=forwarded, proxy=None).close()

    assert signed_in.status_code == 403 and "`users`" in signed_in.json()["error"]


def test_a_reload_that_is_asked_for_during_the_start_is_not_lost(tmp_path):
    """The file is a pipe, so the signal comes when the broker is reading its first version."""
    os.mkfifo(file := tmp_path / "tq.yaml")
    with start_broker(tmp_path, *TCP_ONLY, "--config", str(file)) as broker:
        with file.open("w") as first:
            os.kill(broker.pid, signal.SIGHUP)
            (second := tmp_path / "second.yaml").write_text("broker: {max_connections: 7}")
            second.replace(file)
            first.write("{}")

        assert broker.wait_for_event("restart_needed")["settings"] == ["broker.max_connections"]


def test_a_mistyped_backup_endpoint_leaves_the_broker_serving(tmp_path):
    with ReservedPort() as closed:
        endpoints = dict.fromkeys(("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"), closed.address)
        env = endpoints | {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
        with processes.start_broker(tmp_path, *TCP_ONLY, "--backup-dir", "s3://bucket/tq", env=env) as broker:
            assert "AWS_ENDPOINT" in json.dumps(broker.wait_for_event("backup_failed"))
            with Client(broker_address(broker)) as client:
                assert client.submit_task("still served")
