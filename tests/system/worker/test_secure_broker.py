"""The worker's address, API key and TLS settings reach its tasks, its children and its lease keeper."""

import json

import bcrypt
import pytest

from lab.processes import TCP_ONLY, broker_address
from tests.integration.broker.auth.certificates import Authority
from tests.support.brokers import start_broker

KEYS = {"all": ["submit_tasks", "read_tasks", "work_tasks"], "work": ["work_tasks"], "read": ["read_tasks"]}


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("ca"), "test")


@pytest.fixture(scope="module")
def address(tmp_path_factory, ca):
    directory, pair = tmp_path_factory.mktemp("broker"), ca.issue("broker")
    keys = [
        {"name": key, "key_hash": bcrypt.hashpw(key.encode(), bcrypt.gensalt(4)).decode(), "permissions": may}
        for key, may in KEYS.items()
    ]
    config = directory / "broker.yaml"
    config.write_text(json.dumps({"auth": {"enabled": True, "api_keys": keys}}))
    flags = ("--config", str(config), "--tls-cert", pair.cert, "--tls-key", pair.key)
    with start_broker(directory, *TCP_ONLY, *flags) as broker:
        yield broker_address(broker)


@pytest.fixture
def project(project, ca):
    project.connect(project.address, api_key="all", tls=ca.trusting())
    return project


@pytest.mark.parametrize("kind", ["async", "thread", "process"])
def test_subtasks_use_the_workers_connection(project, ca, kind):
    project.write("""
        library, elsewhere = App(), App("127.0.0.1:2")

        @app.task(queue=QUEUE)
        def second(): return library.dialing()["api_key"], elsewhere.dialing()["api_key"]

        @app.task
        async def first(): return second.send().id, (await second.asend()).id
    """)
    project.start(
        "--kind", kind, "--api-key", "all", "--tls-ca", ca.path, env={"TQ_BROKER_ADDR": "127.0.0.1:1"}
    )
    subtasks = project.result(project.send("first"))
    assert [project.result(task) for task in subtasks] == [["all", None]] * 2


def test_lease_keeper_uses_the_apps_own_tls_context(project, ca):
    project.write(f"""
        import ctypes, ssl
        app = App("127.0.0.1:1", api_key="work", tls=ssl.create_default_context(cafile={ca.path!r}))

        @app.task
        def hold():
            ctypes.PyDLL(None).sleep(6)
            return current().attempt
    """)
    project.start("--heartbeat-interval", "2")
    assert project.result(project.send("hold")) == 1


@pytest.mark.parametrize(
    ("key", "code", "text"), [("all", 0, "accepts"), ("work", 1, "submit_tasks"), ("read", 1, "work_tasks")]
)
def test_check_verifies_permissions(project, ca, key, code, text):
    project.write("@app.cron('* * * * *')\ndef tick(): ...")
    worker = project.start("--check", "--api-key", key, "--tls-ca", ca.path)
    assert worker.wait() == code
    assert text in worker.log_tail()
