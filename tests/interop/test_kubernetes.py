"""deploy/kubernetes on a real API server with its controllers, under the `restricted` Pod Security policy."""

import uuid
from datetime import UTC, datetime

import pytest
import yaml

from tests.interop.control_plane import control_plane
from tests.support.paths import ROOT
from tests.support.release import extract_release

MANIFESTS = ROOT / "deploy" / "kubernetes"
BROKERS = ("tq-0", "tq-1", "tq-2")
CONTROLLER = "system:serviceaccount:kube-system:statefulset-controller"
REFUSAL = "another tq broker is not ready"
LONG_AGO = "2020-01-01T00:00:00Z"
"""A pod that has been ready since then has no `minReadySeconds` left to wait."""


class Namespace:
    def __init__(self, plane):
        self.plane, self.name = plane, f"shop-{uuid.uuid4().hex[:8]}"
        self._core = f"/api/v1/namespaces/{self.name}"
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        created = plane.http.post(
            "/api/v1/namespaces", json={"metadata": {"name": self.name, "labels": labels}}
        )
        created.raise_for_status()
        plane.wait_until(lambda: self.list("serviceaccounts"), "the default service account")

    def kubectl(self, *arguments):
        return self.plane.kubectl(f"--namespace={self.name}", "--warnings-as-errors", *arguments)

    def list(self, kind, group=None, **query):
        base = f"/apis/{group}/namespaces/{self.name}" if group else self._core
        return self.plane.http.get(f"{base}/{kind}", params=query).raise_for_status().json()["items"]

    def pods(self, component="broker"):
        """The uid of each pod, by name. A replacement has another."""
        found = self.list("pods", labelSelector=f"app.kubernetes.io/component={component}")
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in found}

    def report(self, *names, ready, phase="Running", since=LONG_AGO):
        condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": since}
        for name in names:
            self.plane.http.patch(
                f"{self._core}/pods/{name}/status",
                json={"status": {"phase": phase, "conditions": [condition]}},
                headers={"content-type": "application/merge-patch+json"},
            ).raise_for_status()

    def await_budget(self, healthy):
        def is_counted():
            status = self.list("poddisruptionbudgets", "policy/v1")[0]["status"]
            return (status["currentHealthy"], status["expectedPods"]) == (healthy, len(BROKERS))

        self.plane.wait_until(is_counted, f"{healthy} healthy brokers")

    def start_brokers(self):
        """No broker is ready alone, so all must be created before any is."""
        self.plane.wait_until(lambda: tuple(self.pods()) == BROKERS, "three brokers")
        self.report(*BROKERS, ready=True)
        self.await_budget(3)
        return self.pods()

    def is_protected(self, name):
        reply = self.plane.http.delete(
            f"{self._core}/pods/{name}", params={"dryRun": "All"}, headers={"impersonate-user": CONTROLLER}
        )
        return REFUSAL in reply.text

    def await_protection(self, name):
        """The API server loads policies and their parameters in the background."""
        self.plane.wait_until(lambda: self.is_protected(name), f"a policy to protect {name}")

    def await_refusal(self, name):
        def is_refused():
            messages = (each["message"] for each in self.list("events", fieldSelector="reason=FailedDelete"))
            return any(name in message and REFUSAL in message for message in messages)

        self.plane.wait_until(is_refused, f"a refusal to delete {name}")

    def await_replacement(self, name, before):
        """Return the pods once `name` has been replaced, and check that no other was."""
        self.plane.wait_until(lambda: self.pods().get(name) not in (None, before[name]), f"a new {name}")
        after = self.pods()
        assert after == before | {name: after[name]}
        return after

    def await_rollout(self):
        self.kubectl("rollout", "status", "statefulset/tq", "--timeout=120s")


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as started:
        yield started


@pytest.fixture
def shop(plane):
    """A namespace with the manifests and three ready brokers."""
    namespace = Namespace(plane)
    namespace.kubectl("apply", "-k", MANIFESTS)
    namespace.start_brokers()
    return namespace


def now():
    return f"{datetime.now(UTC):%FT%TZ}"


def restart_without_first_broker(shop):
    before = shop.pods()
    shop.report("tq-0", ready=False)
    shop.await_budget(2)
    shop.await_protection("tq-2")
    shop.kubectl("rollout", "restart", "statefulset/tq")
    shop.await_refusal("tq-2")
    assert shop.pods() == before
    return before


def test_an_upgrade_that_adds_the_policies_waits_for_a_broker_that_is_down(plane, tmp_path):
    release = extract_release(tmp_path, "0.3.0", ["deploy/kubernetes"])
    shop = Namespace(plane)
    shop.kubectl("apply", "-k", release.path / "deploy" / "kubernetes")
    pods = shop.start_brokers()
    shop.report("tq-0", ready=False)

    shop.kubectl("apply", "-f", MANIFESTS / "rollout-policy.yaml")
    shop.await_protection("tq-2")
    shop.kubectl("apply", "-k", MANIFESTS)
    shop.await_refusal("tq-2")
    assert shop.pods() == pods

    shop.report("tq-0", ready=True, since=now())
    for name in reversed(BROKERS):
        pods = shop.await_replacement(name, pods)
        shop.report(name, ready=True)
    shop.await_rollout()


def test_a_rollout_stops_when_a_broker_fails_midway(shop):
    pods = shop.pods()
    shop.kubectl("rollout", "restart", "statefulset/tq")
    pods = shop.await_replacement("tq-2", pods)
    shop.report("tq-0", ready=False)
    shop.await_budget(1)
    shop.await_protection("tq-1")
    shop.report("tq-2", ready=True)
    shop.await_refusal("tq-1")
    assert shop.pods() == pods


def test_deleting_the_broker_that_is_down_updates_it_first(shop):
    pods = restart_without_first_broker(shop)
    shop.kubectl("delete", "pod", "tq-0", "--wait=false")
    for name in ("tq-0", "tq-2", "tq-1"):
        pods = shop.await_replacement(name, pods)
        shop.report(name, ready=True, since=now() if name == "tq-0" else LONG_AGO)
    shop.await_rollout()


def test_brokers_that_are_down_are_still_replaced(shop):
    pods = shop.pods()
    shop.report("tq-0", ready=False, phase="Failed")
    pods = shop.await_replacement("tq-0", pods)

    shop.report("tq-1", "tq-2", ready=False)  # the quorum is lost, and a rollout brings the fix
    shop.await_budget(0)
    shop.kubectl("rollout", "restart", "statefulset/tq")
    shop.await_replacement("tq-2", pods)


def test_a_cluster_restarts_after_it_lost_all_pods_or_was_scaled_to_zero(shop):
    before = shop.pods()
    shop.kubectl("delete", "pod", *BROKERS, "--wait=false")
    assert not set(shop.start_brokers().values()) & set(before.values())

    shop.kubectl("scale", "statefulset/tq", "--replicas=0")
    shop.plane.wait_until(lambda: not shop.pods(), "the brokers to stop")
    shop.kubectl("apply", "-k", MANIFESTS)
    shop.start_brokers()
    shop.await_rollout()


def test_a_cluster_with_a_broker_down_scales_to_zero_once_that_pod_is_deleted(shop):
    shop.report("tq-0", ready=False)
    shop.await_protection("tq-2")
    shop.kubectl("scale", "statefulset/tq", "--replicas=0")
    shop.await_refusal("tq-2")
    shop.kubectl("delete", "pod", "tq-0", "--wait=false")
    shop.plane.wait_until(lambda: not shop.pods(), "the brokers to stop")


def test_workers_are_admitted_and_stay_until_their_replacement_is_ready(shop):
    shop.plane.wait_until(lambda: len(shop.pods("worker")) == 2, "two workers")
    old = set(shop.pods("worker"))
    shop.report(*old, ready=True)
    shop.kubectl("rollout", "status", "deployment/tq-worker", "--timeout=120s")
    shop.kubectl("set", "env", "deployment/tq-worker", "TQ_QUEUES=mail")
    (new,) = shop.plane.wait_until(lambda: shop.pods("worker").keys() - old, "a new worker")
    assert shop.pods("worker").keys() == {*old, new}
    shop.report(new, ready=True)
    shop.plane.wait_until(lambda: len(old & shop.pods("worker").keys()) == 1, "an old worker to go")


def test_the_namespace_rejects_a_pod_that_is_not_restricted(plane):
    pod = {"metadata": {"name": "plain"}, "spec": {"containers": [{"name": "tq", "image": "tq"}]}}
    reply = plane.http.post(f"/api/v1/namespaces/{Namespace(plane).name}/pods", json=pod)
    assert 'violates PodSecurity "restricted' in reply.json()["message"]


def test_the_monitoring_files_build(plane):
    built = yaml.safe_load_all(plane.kubectl("kustomize", MANIFESTS / "monitoring"))
    assert {each["kind"] for each in built} == {"Service", "ServiceMonitor"}


def test_a_rollout_still_waits_after_the_policies_were_deleted_and_applied_again(shop):
    """Keep this test last: afterwards, the API server no longer watches budgets."""
    shop.report("tq-0", ready=False)
    shop.await_protection("tq-2")
    shop.plane.kubectl("delete", "-f", MANIFESTS / "rollout-policy.yaml")
    shop.plane.wait_until(lambda: not shop.is_protected("tq-2"), "the policies to go")

    other = Namespace(shop.plane)
    other.kubectl("apply", "-k", MANIFESTS)
    other.start_brokers()
    restart_without_first_broker(other)
