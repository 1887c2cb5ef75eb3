"""Nautobot runs a job through tq, with its data in PostgreSQL and its cache in Redis."""

import json
import secrets
import shutil

import pytest

from lab.servers import PostgresServer, RedisServer
from tests.interop.programs.deployment import APPLICATIONS, TIMEOUT_S, deployed
from tests.support.environments import sdk_environment
from tests.support.waiting import wait_until

PROBES = ("ready", "heartbeat")
WORKERS = {
    "celery": ("nautobot-server", "celery", "worker", "--concurrency", "1", "--loglevel", "INFO"),
    "tq-worker": ("tq-worker", "nautobot_worker:app", "--concurrency", "1"),
}


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    return sdk_environment(tmp_path_factory.mktemp("nautobot-environment"), "nautobot", extras=["celery"])


@pytest.fixture(scope="module")
def servers():
    """The variables that name them."""
    with PostgresServer(fsync=False) as postgres, RedisServer("no") as redis:
        yield {"POSTGRES_PORT": str(postgres.port), "REDIS_URL": redis.url}


@pytest.fixture(scope="module")
def nautobot(environment, servers, tmp_path_factory):
    root = tmp_path_factory.mktemp("nautobot")
    variables = {"NAUTOBOT_ROOT": str(root), "NAUTOBOT_SECRET_KEY": secrets.token_hex(32), **servers}
    with deployed(environment, root, "nautobot_config.py", **variables) as site:
        (root / "jobs").mkdir()
        shutil.copy(APPLICATIONS / "nautobot_jobs.py", root / "jobs")
        for name in ("nautobot_worker.py", "nautobot_user.py"):
            shutil.copy(APPLICATIONS / name, root)
        site.run("nautobot-server", "migrate")  # it also registers the job
        yield site


def run_job(site, worker):
    """Return the job's result and log, and the worker's output. The worker's probes must work meanwhile."""
    probes = [site.directory / name for name in PROBES]
    for each in probes:
        each.unlink(missing_ok=True)
    with site.start(*WORKERS[worker], name=worker) as process:
        wait_until(lambda: all(each.exists() for each in probes), TIMEOUT_S, what=process.log_tail, every=0.2)
        with site.start("python", "nautobot_user.py", f"{worker}.json") as user:
            assert user.wait(TIMEOUT_S) == 0, user.log_tail()
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0
    return json.loads((site.directory / f"{worker}.json").read_text()), process.log_path.read_text()


def test_a_job_has_the_same_result_and_log_under_both_workers(nautobot):
    expected, _ = run_job(nautobot, "celery")
    seen, output = run_job(nautobot, "tq-worker")

    assert seen == expected
    assert not any((nautobot.directory / name).exists() for name in PROBES)
    assert (seen["status"], seen["result"]) == ("SUCCESS", {"site": "ams1"})
    assert [(level, message) for level, _, message in seen["log"]][1:5] == [
        ("info", "logged ams1"),
        ("warning", "printed ams1"),
        ("warning", "printed to stderr"),
        ("success", "done"),
    ]
    assert [output.count(text) for text in ("logged ams1", "printed ams1", "printed to stderr")] == [1, 1, 1]
