"""The address selects a namespace for every connection, and a wrong one is a final error."""

import pytest

from tests.integration.client.driver import FLAVOURS, ClientDriver
from tests.support.admin import Admin
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.namespaces.jobs import make_app
from tq import NamespaceNotFound, PermissionDenied, TaskNotFound
from tq.worker.runtime import EXIT_REFUSED


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_a_client_reaches_only_the_namespace_that_it_names(cluster, flavour):
    with ClientDriver(flavour, cluster.url("shop"), api_key=cluster.root_key) as client:
        task_id = client.submit_task("t", delay="1d")
        assert (client.namespace(), client.get_task(task_id).task_type) == ("shop", "t")
    with cluster.client("") as default, pytest.raises(TaskNotFound):
        default.get_task(task_id)

    for name, key, error in (
        ("shpo", cluster.root_key, NamespaceNotFound),
        ("shop", cluster.keys["producer", "2"], PermissionDenied),
    ):
        with (
            ClientDriver(flavour, cluster.url(name), api_key=key) as client,
            pytest.raises(error, match=name),
        ):
            client.submit_task("t")


def test_a_workers_children_and_lease_keeper_stay_in_its_namespace_until_it_is_deleted(cluster, tmp_path):
    cluster.admin("namespaces", "create", "doomed", namespace="doomed")
    app, tasks = make_app(cluster.url("doomed"), api_key=cluster.root_key)
    with cluster.worker("doomed", "--max-tasks", "99", "--heartbeat-interval", "1") as worker, app.client:
        namespace, sent_id = tasks["where"].send().result(DEADLINE_S)
        assert (namespace, app.handle(sent_id).result(DEADLINE_S)) == ("doomed", 2)

        held = tasks["hold_gil"].send(str(tmp_path / "release"))
        worker.wait_for_event("worker_stalled")
        with cluster.client("") as default:
            assert not default.workers()
        (tmp_path / "release").touch()
        held.result(DEADLINE_S)

        cluster.admin("namespaces", "delete", "doomed", "--yes")
        assert worker.wait(DEADLINE_S) == EXIT_REFUSED
        assert worker.wait_for_event("refused")["code"] == "NAMESPACE_NOT_FOUND"
        with pytest.raises(NamespaceNotFound):
            app.client.stats()


@pytest.mark.parametrize("flags", [(), ("--check",)], ids=["start", "check"])
def test_a_worker_for_an_unknown_namespace_does_not_start(cluster, flags):
    with cluster.worker("shpo", *flags, app="") as worker:
        assert worker.wait(DEADLINE_S) != 0
        line = worker.wait_for_event("check_failed" if flags else "refused")
    assert "'shpo'" in line["message"]


def test_two_apps_with_the_same_names_keep_their_own_schedules(cluster, monkeypatch):
    def queues(client):
        return {each.name: each.queue for each in client.schedules.list()}

    for name in ("production", "staging"):
        cluster.admin("namespaces", "create", name)
    with cluster.client("production") as production, cluster.client("staging") as staging:
        with cluster.worker("production"):
            wait_until(lambda: queues(production), every=0.05)
            monkeypatch.setenv("JOBS_QUEUE", "staging")
            with cluster.worker("staging"):
                wait_until(lambda: queues(staging), every=0.05)
        assert (queues(production), queues(staging)) == ({"nightly": "default"}, {"nightly": "staging"})


def test_admin_creates_changes_lists_and_deletes(cluster):
    created = cluster.admin("namespaces", "create", "team", "--max-waiting", "5", "--submit-rate", "60/m")
    assert created["settings"] == {
        "max_waiting": 5,
        "submit_rate": "60/m",
        "max_connections": None,
        "retention_seconds": None,
        "dead_letter_retention_seconds": None,
    }
    changed = cluster.admin("namespaces", "set", "team", "--max-waiting", "none", "--retention", "1h")
    assert changed["settings"] == created["settings"] | {"max_waiting": None, "retention_seconds": 3600}
    cluster.admin("submit", "--type", "t", namespace="team")

    admin = Admin(cluster.url())
    table = admin.run("namespaces", "list", TQ_API_KEY=cluster.root_key).out
    (row,) = [line.split() for line in table.splitlines() if line.startswith("team")]
    assert row[:8] == ["team", "1", "0", "0", "0", "none", "60/m", "none"]
    unconfirmed = admin.run("namespaces", "delete", "team", TQ_API_KEY=cluster.root_key)
    assert unconfirmed.exit_code == 2 and "waiting: 1" in unconfirmed.errors

    cluster.admin("namespaces", "delete", "team", "--yes")
    assert "team" not in [each["name"] for each in cluster.admin("namespaces", "list")["namespaces"]]
    assert admin.run("namespaces", "delete", "default", "--yes", TQ_API_KEY=cluster.root_key).exit_code == 1


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("namespaces create Shop", "not a valid namespace name"),
        ("namespaces create shop --max-waiting lots", "--max-waiting is 'lots'"),
        ("namespaces create shop --max-connections -1", "max_connections"),
        ("namespaces create shop --submit-rate 5", "--submit-rate is '5'"),
        ("namespaces set shop", "nothing to change"),
        ("keys create ci --role root", "not one of producer"),
        ("keys create ${HOME} --role viewer", "letters, digits"),
        ("keys create ci --role viewer --namespace a_b", "not a valid namespace name"),
    ],
)
def test_admin_rejects_invalid_input_without_a_broker(command, message):
    done = Admin().run(*command.split())
    assert done.exit_code == 2 and message in done.errors
