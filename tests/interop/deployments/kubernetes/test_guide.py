"""The tests share one cluster, with two workers and a sender on each node. Each leaves it whole."""

import json
import re
import shutil
import tempfile
import time
from pathlib import Path
from string import Template

import pytest
import yaml

from lab.container_images import Buildah
from lab.kubernetes import cluster as kubernetes
from lab.kubernetes.cluster import NODES
from tests.interop.deployments.ledger import APPLICATION, NOTHING, ledger
from tests.interop.deployments.pages import blocks_under
from tests.support.paths import ROOT
from tests.support.release import LAST_RELEASE, extract_release
from tests.support.waiting import wait_until
from tq.version import VERSION

PAGE = "kubernetes.md"
BROKERS = ("tq-0", "tq-1", "tq-2")
TQ_IMAGE = "localhost/tq:local"
SHOP_IMAGE = "localhost/shop:local"
BROKEN_IMAGE = "localhost/shop:broken"
LAST_CHECKOUT = ("tq", "deploy", "pyproject.toml", "constraints.txt", "README.md", "LICENSE", ".dockerignore")
SETTLE_S = 300
NAME_THE_NODE = "- {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}"


@pytest.fixture(scope="module")
def last_checkout(tmp_path_factory):
    return extract_release(tmp_path_factory.mktemp("release"), LAST_RELEASE, LAST_CHECKOUT).path


@pytest.fixture(scope="module")
def cluster(last_checkout):
    """Its nodes have the images of the working tree, tagged `local`, and the last release, tagged `last`."""
    kubernetes.check_machine()
    with tempfile.TemporaryDirectory(prefix="tq-kubernetes-") as directory:
        buildah, names = Buildah(Path(directory), "overlay"), []
        for checkout, tag in ((last_checkout, "last"), (ROOT, "local")):
            buildah.build_tq(checkout, TQ_IMAGE)
            buildah.build(APPLICATION / "Dockerfile", APPLICATION, SHOP_IMAGE)
            for image in (TQ_IMAGE, SHOP_IMAGE):
                names.append(image.replace(":local", f":{tag}"))
                buildah("tag", image, names[-1])
        buildah.build(APPLICATION / "Dockerfile.broken", APPLICATION, BROKEN_IMAGE)
        images = kubernetes.archive_of(buildah, [*names, BROKEN_IMAGE])
        with kubernetes.cluster(Path(directory, "cluster"), images) as started:
            yield started


@pytest.fixture(scope="module")
def shop(cluster):
    """The ledger of an application that was installed as the guide says."""

    def audit(ids):
        return cluster.run("kubectl exec --stdin daemonset/sender -- python -m shop.audit", ids)

    copy_manifests(cluster, ROOT, "local")
    page = (ROOT / "docs/operations" / PAGE).read_text()
    addresses = re.search(r"connect to `(?P<tcp>\S+)`.*? at `(?P<rest>\S+)`", page).groupdict()
    senders = Template(Path(__file__).with_name("sender.yaml").read_text()).substitute(addresses)
    _build_the_image, *install = blocks_under("Kubernetes", PAGE)
    with ledger(cluster.sandbox, audit) as started:
        cluster.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        cluster.run("".join(install))
        cluster.run("kubectl apply -f -", senders)
        await_all_pods(cluster)
        yield started


def copy_manifests(cluster, checkout, tag):
    """Put a checkout's manifests where the guide's commands look for them, and name the images in them."""
    manifests = cluster.sandbox.directory / "deploy/kubernetes"
    shutil.copytree(checkout / "deploy/kubernetes", manifests, dirs_exist_ok=True)
    kustomization = manifests / "kustomization.yaml"
    image = f"newName: localhost/tq, newTag: {tag}"
    kustomization.write_text(kustomization.read_text().replace("newName: tq, newTag: local", image))
    worker = (manifests / "worker.yaml").read_text().replace("image: tq\n", f"image: localhost/shop:{tag}\n")
    (manifests / "worker.yaml").write_text(re.sub(r"( +)env:\n", rf"\g<0>\1  {NAME_THE_NODE}\n", worker))


def versions(cluster):
    """The brokers' versions."""
    script = "".join(f"kubectl exec {pod} -- tq-broker --version\n" for pod in BROKERS)
    return {line.split()[-1] for line in cluster.run(script).splitlines()}


def pods(cluster, selector=""):
    return json.loads(cluster.run(f"kubectl get pods --selector '{selector}' --output json"))["items"]


def uids(cluster, selector):
    return {pod["metadata"]["uid"] for pod in pods(cluster, selector)}


def restarts(cluster):
    return {
        pod["metadata"]["uid"]: (
            pod["spec"]["nodeName"],
            pod["status"]["containerStatuses"][0]["restartCount"],
        )
        for pod in pods(cluster)
    }


def await_all_pods(cluster):
    def is_ready(pod):
        conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
        return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]

    def are_ready():
        found = pods(cluster)
        return len(found) == len(BROKERS) + 2 + len(NODES) and all(map(is_ready, found))

    wait_until(are_ready, SETTLE_S, what=lambda: cluster.run("kubectl get pods,events -o wide"), every=1)


def leader(cluster):
    """Return its pod."""

    def find():
        brokers = pods(cluster, "app.kubernetes.io/component=broker")
        probe = "kubectl get --raw /api/v1/namespaces/default/pods/{}:8080/proxy/leaderz"
        return next((pod for pod in brokers if cluster.succeeds(probe.format(pod["metadata"]["name"]))), None)

    return wait_until(find, what="a leader", every=1)


def replace_key(cluster, name):
    """Give tq.secrets a new key and hash, and return the old hash."""
    path = cluster.sandbox.directory / "tq.secrets"
    entries = dict(line.split("=", 1) for line in path.read_text().splitlines())
    key = cluster.run("openssl rand -hex 24")
    new = {f"{name}-key": key, f"{name}-hash": cluster.run("tq-admin hash-key --cost 6", key)}
    path.write_text("".join(f"{each}={value}\n" for each, value in (entries | new).items()))
    return entries[f"{name}-hash"]


def counting(shop, what):
    return shop.counting(what, senders=len(NODES))


def test_a_port_forward_works_whichever_pod_leads(cluster, shop):
    forward, dashboard = blocks_under("Connect from your own machine", PAGE)
    transfers = "".join(f"tq-admin transfer-leadership {pod}; tq-admin stats\n" for pod in BROKERS)
    submit = """tq-admin submit --type receipt --payload '["forwarded"]' --wait"""
    end_forwards = "trap 'kill $(jobs -p)' EXIT\n"
    read_stats = """key=$(sed -n 's/^admin-key=//p' tq.secrets)
        curl --silent --fail --retry 30 --retry-connrefused --retry-delay 1 \\
        --header "Authorization: Bearer $key" 127.0.0.1:8080/api/v1/stats"""

    with counting(shop, "a port-forward") as cost:
        output = cluster.run(f"{end_forwards}{forward}{transfers}{submit}")
        stats = cluster.run(f"{end_forwards}{dashboard.strip()} >/dev/null &\n{read_stats}")

    assert re.search(r"status +completed", output)
    assert json.loads(stats)
    assert cost == NOTHING


def test_a_rollout_of_brokers_and_workers_costs_nothing(cluster, shop):
    before = uids(cluster, "app.kubernetes.io/name=tq")
    (commands,) = blocks_under("Change settings or keys", PAGE)

    with counting(shop, "a rollout") as cost:
        cluster.run(commands)
        await_all_pods(cluster)

    assert not before & uids(cluster, "app.kubernetes.io/name=tq")
    assert cost == NOTHING


def test_a_bad_image_stops_its_rollout_and_costs_nothing(cluster, shop):
    selector = "app.kubernetes.io/component=worker"
    before = uids(cluster, selector)

    with counting(shop, "a rollout of a bad image") as cost:
        cluster.run(f"kubectl set image deployment/tq-worker worker={BROKEN_IMAGE}")
        # Twice minReadySeconds, after which an old pod would have made way.
        has_rolled = cluster.succeeds("kubectl rollout status deployment/tq-worker --timeout 2m")
        (new,) = (pod for pod in pods(cluster, selector) if pod["metadata"]["uid"] not in before)
        log = cluster.run(f"kubectl logs {new['metadata']['name']}")
        cluster.run("kubectl rollout undo deployment/tq-worker")
        await_all_pods(cluster)

    assert not has_rolled
    assert not new["status"]["containerStatuses"][0]["ready"]
    assert "the broker holds this worker" in log
    assert uids(cluster, selector) == before
    assert cost == NOTHING


def test_draining_each_node_in_turn_costs_nothing(cluster, shop):
    (commands,) = blocks_under("Drain or lose a node", PAGE)
    before = uids(cluster, "app.kubernetes.io/name=tq")

    with counting(shop, "a drain of each node") as cost:
        for node in NODES:
            cluster.run(commands.replace("NODE", node))
        await_all_pods(cluster)

    assert not before & uids(cluster, "app.kubernetes.io/name=tq")
    assert cost == NOTHING


def test_losing_the_leaders_node_fails_only_rest_calls_and_repeats_only_its_own_tasks(cluster, shop):
    node = leader(cluster)["spec"]["nodeName"]
    elsewhere = {uid: facts for uid, facts in restarts(cluster).items() if facts[0] != node}

    with counting(shop, "a lost node") as cost:
        cluster.lose_node(node)
        lost_at = time.time()
        resumed_at = shop.await_start(lost_at)["at"]
        cluster.run(f"kubectl wait --for condition=Ready=Unknown node/{node} --timeout 5m")
        noticed_at = time.time()
        cluster.start_node(node)
        cluster.run(f"kubectl wait --for condition=Ready node/{node} --timeout 5m")
        await_all_pods(cluster)

    assert resumed_at < noticed_at
    assert elsewhere.items() <= restarts(cluster).items()
    assert cost.lost == []
    assert [each for each in cost.failed if each["way"] != "rest"] == []
    assert [each for each in cost.repeated if each["on"] != node] == []


def test_keys_change_without_a_pause_while_their_old_entries_are_kept(cluster, shop):
    path = cluster.sandbox.directory / "deploy/kubernetes/broker.yaml"
    config_map, *others = yaml.safe_load_all(original := path.read_text())
    config = yaml.safe_load(config_map["data"]["broker.yaml"])
    keys = config["auth"]["api_keys"]
    (entry,) = (each for each in keys if each["name"] == "worker")
    keys.append(entry | {"name": "worker-old", "key_hash": replace_key(cluster, "worker")})
    config_map["data"]["broker.yaml"] = yaml.safe_dump(config)
    path.write_text(yaml.safe_dump_all([config_map, *others]))
    (commands,) = blocks_under("Change settings or keys", PAGE)

    with counting(shop, "a change of keys, with the old one kept") as cost:
        cluster.run(commands)
        await_all_pods(cluster)
    path.write_text(original)

    assert cost == NOTHING


def test_work_resumes_after_the_workers_key_was_replaced_at_once(cluster, shop):
    replace_key(cluster, "worker")
    (commands,) = blocks_under("Change settings or keys", PAGE)

    with counting(shop, "a change of keys, at once") as cost:
        cluster.run(commands)
        await_all_pods(cluster)

    assert (cost.failed, cost.lost) == ([], [])  # the guide allows second starts


def test_an_upgrade_from_the_last_release_costs_nothing(cluster, shop, last_checkout):
    """It comes last, because it first replaces the installation with a new one of that release."""
    cluster.run(
        """kubectl delete statefulset/tq deployment/tq-worker --cascade=orphan
        kubectl delete replicaset,pod --selector app.kubernetes.io/name=tq --timeout 5m
        kubectl delete pvc --all --timeout 5m"""
    )
    copy_manifests(cluster, last_checkout, "last")
    cluster.run("kubectl apply -k deploy/kubernetes")
    await_all_pods(cluster)
    shop.forget_sends()
    assert versions(cluster) == {LAST_RELEASE}
    copy_manifests(cluster, ROOT, "local")

    with counting(shop, "an upgrade") as cost:
        cluster.run("".join(blocks_under("Upgrade", PAGE)))
        await_all_pods(cluster)

    assert versions(cluster) == {VERSION}
    assert cluster.run("kubectl exec tq-0 -- find /var/lib/tq/data/store -maxdepth 0 -perm /o=rwx") == ""
    assert cost == NOTHING
