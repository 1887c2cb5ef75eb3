"""Celery does its whole job with the keys of `tq-admin init` and of the Kubernetes manifests."""

import json
from contextlib import ExitStack

import pytest
import yaml
from celery import chord

from lab.processes import TCP_ONLY, Process, broker_address, program
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.deploy.pods import resources
from tests.system.integrations.celery.shop import make_app
from tq import Client
from tq.admin import key_hashes
from tq.admin.deployment import cluster_file
from tq.admin.deployment.directory import API_KEYS

SHOP = "tests.system.integrations.celery.shop"
BEAT = """
import os
from tests.system.integrations.celery.shop import make_app
app = make_app(os.environ["SHOP_URL"], os.environ["SHOP_QUEUE"])
app.conf.beat_schedule = {"sum": {"task": "total", "schedule": 1, "args": ([1],)}}
app.Beat(schedule=os.environ["SCHEDULE_PATH"]).run()
"""


def permissions_in(text):
    keys = yaml.safe_load(text)["auth"]["api_keys"]
    return {key["name"]: key["permissions"] for key in keys if key["name"] in ("app", "worker")}


GENERATED = permissions_in(cluster_file.initial_text(["host"], dict.fromkeys(API_KEYS, "")))


def test_kubernetes_has_the_same_permissions():
    (config,) = (each for each in resources() if each["kind"] == "ConfigMap")

    assert [permissions_in(text) for text in config["data"].values()] == [GENERATED]


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    directory = tmp_path_factory.mktemp("keys")
    keys = [
        {
            "name": name,
            "key_hash": key_hashes.hash_of(name.encode(), 4),
            "permissions": permissions,
            "rate_limit_per_second": None,
        }
        for name, permissions in GENERATED.items()
    ]
    (directory / "tq.yaml").write_text(json.dumps({"auth": {"enabled": True, "api_keys": keys}}))
    with start_broker(directory, *TCP_ONLY, "--config", str(directory / "tq.yaml")) as broker:
        yield broker_address(broker)


@pytest.mark.parametrize(
    "command",
    [("celery", "-A", SHOP, "worker", "-c", "1"), ("tq-worker", f"{SHOP}:app", "--concurrency", "1")],
    ids=lambda command: command[0],
)
def test_beat_results_chords_and_control_work(address, tmp_path, command):
    queue = command[0]

    def start(key, name, *arguments):
        env = {"SHOP_URL": f"tq://:{key}@{address}", "SHOP_QUEUE": queue, "SCHEDULE_PATH": f"{tmp_path}/beat"}
        return Process(
            (program(name), *arguments), log_path=tmp_path / f"{name}.log", env=env, directory=ROOT
        )

    with ExitStack() as stack:
        worker = stack.enter_context(start("worker", *command))
        client = stack.enter_context(Client(address, api_key="app"))
        with start("app", "python", "-c", BEAT) as beat:
            wait_until(lambda: client.list_tasks(queue=queue).tasks, what=beat.log_tail)
        app = stack.enter_context(make_app(f"tq://:app@{address}", queue))
        add, total = app.tasks["add"], app.tasks["total"]

        assert chord([add.s(1, 2), add.s(3, 4)])(total.s()).get(DEADLINE_S) == 10
        wait_until(lambda: app.control.ping(limit=1), what=worker.log_tail)
        started = tmp_path / "started"
        blocked = app.tasks["wait_for_removal"].delay(str(started))
        wait_until(started.exists, what=worker.log_tail)
        blocked.revoke(terminate=True)
        wait_until(lambda: blocked.state == "REVOKED", what=worker.log_tail)
