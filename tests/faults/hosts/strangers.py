"""Calls every port of brokers without keys from another network namespace, and prints each verdict as JSON.

The brokers run in a namespace of their own. This process calls them over a link that has a private and a
public address of each IP version. The public ones are reserved for tests, and no packet leaves the test.
"""

import json
import sys
from contextlib import closing
from pathlib import Path

import grpc
import httpx
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from lab import network_namespaces
from lab.cluster import Brokers
from lab.network_namespaces import GRPC_PORT, REST_PORT, TCP_PORT, Namespaces
from lab.processes import Process, program
from lab.shell import run
from tq import AuthenticationFailed, Client
from tq.proto import stackduck_pb2, stackduck_pb2_grpc, taskqueue_pb2, taskqueue_pb2_grpc

NODES = ("n1", "n2", "n3")
NETWORKS = {
    "private 4": "10.77.{}.",
    "public 4": "198.18.{}.",
    "private 6": "fd77:{}::",
    "public 6": "2001:db8:{}::",
}
STACKDUCK_PORT, METRICS_PORT = 50051, 9108
PORTS = ("--stackduck-port", str(STACKDUCK_PORT), "--prometheus-port", str(METRICS_PORT))
SERVED, REFUSED = "served", "refused"
TIMEOUT_S = 60


def address_in(network, node):
    host = NETWORKS[network].format(NODES.index(node) + 1) + "2"
    return f"[{host}]" if ":" in host else host


def add_networks():
    for number, node in enumerate(NODES, start=1):
        for name, form in NETWORKS.items():
            prefix, options = form.format(number), ("/64", "nodad") if "6" in name else ("/24",)
            if name != "private 4":
                run("ip", "address", "add", f"{prefix}1{options[0]}", "dev", f"veth{number}", *options[1:])
                run("ip", "-n", node, "address", "add", f"{prefix}2{options[0]}", "dev", "eth0", *options[1:])


def refusal(text):
    return REFUSED if "auth.enabled" in text else text


def over_tcp(host):
    try:
        with Client(f"{host}:{TCP_PORT}", timeout=TIMEOUT_S) as client:
            client.submit_task("mail")
    except AuthenticationFailed as error:
        return refusal(error.text)
    return SERVED


def over_http(host, path, port=REST_PORT):
    reply = httpx.get(f"http://{host}:{port}{path}", trust_env=False, timeout=TIMEOUT_S)
    return {200: SERVED, 401: refusal(reply.text)}.get(reply.status_code, reply.text)


def over_websocket(host):
    try:
        connect(f"ws://{host}:{REST_PORT}/api/v1/events", proxy=None, open_timeout=TIMEOUT_S).close()
    except InvalidStatus as error:
        return refusal(error.response.body.decode())
    return SERVED


def over_grpc(address, call):
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        try:
            call(channel)
        except grpc.RpcError as error:
            return refusal(error.details())
    return SERVED


def read_stats(channel):
    request = taskqueue_pb2.GetStatsRequest()
    taskqueue_pb2_grpc.TaskQueueStub(channel).GetStats(request, timeout=TIMEOUT_S)


def enqueue(channel):
    request = stackduck_pb2.EnqueueJobRequest(job_type="mail", payload="1")
    stackduck_pb2_grpc.StackDuckServiceStub(channel).EnqueueJob(request, timeout=TIMEOUT_S)


def verdicts(host):
    return {
        "tcp": over_tcp(host),
        "rest": over_http(host, "/api/v1/tasks"),
        "dashboard": over_http(host, "/"),
        "websocket": over_websocket(host),
        "grpc": over_grpc(f"{host}:{GRPC_PORT}", read_stats),
        "stackduck": over_grpc(f"{host}:{STACKDUCK_PORT}", enqueue),
        "rest metrics": over_http(host, "/metrics"),
        "metrics": over_http(host, "/metrics", METRICS_PORT),
        "probes": SERVED
        if {over_http(host, path) for path in ("/livez", "/readyz")} == {SERVED}
        else REFUSED,
    }


def of_single_broker(directory, network, flags):
    command = [*network.address_of("n1").command, program("tq-broker"), *PORTS, *flags]
    directory.mkdir()
    with Process(command, log_path=directory / "log", directory=directory) as broker:
        broker.wait_for_event("ready")
        version = "6" if "::" in flags else "4"
        return {name: verdicts(address_in(name, "n1")) for name in NETWORKS if version in name}


def of_follower(directory, network):
    sections = {
        "broker": {"host": "0.0.0.0"},
        "api": {"stackduck_port": STACKDUCK_PORT},
        "monitoring": {"prometheus_port": METRICS_PORT},
    }
    with closing(
        Brokers(directory, network, NODES, election_ms=5_000, sections=lambda _: sections)
    ) as brokers:
        brokers.form()
        follower = brokers.followers()[0]
        return {name: verdicts(address_in(name, follower)) for name in NETWORKS if "4" in name}


def main(directory):
    assert network_namespaces.is_inside(), "this would change the machine's network"
    network = Namespaces(NODES)
    add_networks()
    brokers = {
        "bare": (),
        "host 4": ("--host", "0.0.0.0"),
        "host 6": ("--host", "::"),
        "open 4": ("--auth-enabled", "false"),
        "open 6": ("--host", "::", "--auth-enabled", "false"),
    }
    found = {name: of_single_broker(directory / name, network, flags) for name, flags in brokers.items()}
    print(json.dumps(found | {"follower": of_follower(directory / "cluster", network)}))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
