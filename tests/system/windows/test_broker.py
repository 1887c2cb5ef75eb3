"""A single broker keeps what it has acknowledged, serves every API, and can be backed up."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from urllib.request import Request, urlopen

import grpc
import msgpack
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from lab.ports import ReservedPort
from lab.processes import TCP_ONLY, broker_address
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.windows.wine import Jobs, run, start_broker
from tq import Client, TqError


def kill_under_load(broker, address):
    """Return the tasks that the broker acknowledged."""
    acknowledged, is_killed = [], threading.Event()

    def submit():
        with Client(address, timeout=2) as client:
            while not is_killed.is_set():
                with suppress(TqError):
                    acknowledged.append(client.submit_task("kept", b"\n\r\x1a"))

    with ThreadPoolExecutor() as pool:
        submitting = pool.submit(submit)
        try:
            wait_until(lambda: len(acknowledged) >= 300 or submitting.done())
            run("taskkill", "/f", "/pid", broker.wait_for_event("starting")["pid"])
            broker.wait()
            assert not list(broker.events("stopping"))
        finally:
            is_killed.set()
        submitting.result()
    return acknowledged


def test_a_killed_broker_loses_no_task_and_no_step(tmp_path):
    with ExitStack() as stack:
        # Wine sets SO_REUSEADDR on every TCP socket. Its server can keep a killed process's sockets open,
        # so each start has its own port.
        ports = [stack.enter_context(ReservedPort()) for _ in range(3)]
        address = ",".join(port.address for port in ports)

        def start(port):
            broker = stack.enter_context(start_broker(tmp_path, *TCP_ONLY, port=port.number))
            assert broker_address(broker) == port.address
            return broker

        broker, acknowledged = start(ports[0]), []
        jobs = Jobs(client := stack.enter_context(Client(address)), address, tmp_path)
        with jobs.start_worker("--concurrency", "1") as worker:
            durable = jobs.send("durable", directory=str(tmp_path))
            wait_until((tmp_path / "saved").exists, what=worker.log_tail)

            for port in ports[1:]:
                acknowledged += kill_under_load(broker, broker_address(broker))
                broker = start(port)

            assert {client.get_task(task_id).status for task_id in acknowledged} == {"pending"}
            client.signal(durable, "go", msgpack.packb("resumed"))
            assert jobs.result(durable) == "resumed"


def test_a_second_broker_names_the_owner_of_the_data(broker):
    flags = ("--host", "127.0.0.1", "--port", "0", *TCP_ONLY)

    output = run("tq-broker", *flags, directory=broker.log_path.parent, exit_code=69)

    assert f"in use by process {broker.wait_for_event('starting')['pid']}" in output


def test_it_serves_more_clients_than_one_select_takes(address):
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(address, timeout=DEADLINE_S)) for _ in range(530)]

        with ThreadPoolExecutor(50) as pool:
            assert len(set(pool.map(lambda client: client.submit_task("crowd", b""), clients))) == 530


def test_the_parser_process_reads_dense_json(broker, client):
    url = f"http://{broker.wait_for_event('ready')['addresses']['rest']}/api/v1/tasks"
    body = json.dumps({"task_type": "dense", "payload_json": [[]] * 300_000}).encode()

    with urlopen(Request(url, body, {"content-type": "application/json"}), timeout=DEADLINE_S) as response:
        assert client.get_task(json.load(response)["task_id"]).status == "pending"


def test_it_serves_grpc(broker):
    with grpc.insecure_channel(broker.wait_for_event("ready")["addresses"]["grpc"]) as channel:
        reply = HealthStub(channel).Check(HealthCheckRequest(), timeout=DEADLINE_S)

    assert reply.status == HealthCheckResponse.SERVING


def test_a_backup_is_restored(address, client, tmp_path):
    task_id = client.submit_task("backed_up", b"")

    run("tq-admin", "backup", f"Z:{tmp_path}/backup", env={"TQ_BROKER_ADDR": address})
    run("tq-admin", "restore", "backup", "--data-dir", "data", directory=tmp_path)

    with start_broker(tmp_path, *TCP_ONLY) as restored, Client(broker_address(restored)) as other:
        assert other.get_task(task_id).status == "pending"
    assert restored.wait() == 0
