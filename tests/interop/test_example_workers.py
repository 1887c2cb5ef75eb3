"""The Go and Rust example workers, built as their headers say, against a real broker."""

import pytest

from lab.builds import cache_directory, run
from lab.ports import ReservedPort
from lab.processes import Process, broker_address
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S
from tq import Client, Task
from tq.model.task import PAYLOAD_BYTES_MAX


@pytest.fixture(scope="module", params=["go", "rust"])
def worker_program(request, copy_to_cache):
    copy_to_cache("tq/proto")
    source = copy_to_cache(f"examples/{request.param}")
    if request.param == "go":
        for command in ("generate", "vet", "build"):
            run("go", command, directory=source)
        return source / "tq-go-worker"
    target = cache_directory() / "cargo"
    run("cargo", "build", "--target-dir", target, directory=source, env={"CARGO_PROFILE_DEV_DEBUG": "0"})
    return target / "debug" / "tq-rust-worker"


@pytest.fixture
def port(worker_program, tmp_path):
    """The gRPC port that a running worker keeps connecting to."""
    with (
        ReservedPort() as reserved,
        Process([worker_program, f"127.0.0.1:{reserved.number}"], log_path=tmp_path / "worker.log"),
    ):
        yield str(reserved.number)


def test_worker_returns_results_and_errors(port, tmp_path):
    with start_broker(tmp_path, "--grpc-port", port) as broker, Client(broker_address(broker)) as client:
        tasks = [
            Task("double", b"21"),
            Task("upper", b"a" * PAYLOAD_BYTES_MAX),
            Task("double", b"x", max_retries=0),
        ]
        small, large, failing = client.wait_for_tasks(client.submit_tasks(tasks), DEADLINE_S)
        is_upper = client.wait_for_result(large.task_id) == b"A" * PAYLOAD_BYTES_MAX

    assert small.result == b"42"
    assert is_upper
    assert failing.status == "dead_letter"
    assert "invalid" in failing.error


def test_worker_finishes_a_backlog_after_the_broker_is_killed(port, tmp_path):
    numbers = range(3_000)
    with start_broker(tmp_path, "--grpc-port", port) as broker, Client(broker_address(broker)) as client:
        task_ids = client.submit_tasks(Task("double", b"%d" % number) for number in numbers)
        client.wait_for_result(task_ids[0], DEADLINE_S)
        broker.kill()
    with start_broker(tmp_path, "--grpc-port", port) as broker, Client(broker_address(broker)) as client:
        results = client.wait_for_results(task_ids, 2 * DEADLINE_S)
        assert client.wait_for_result(client.submit_task("upper", b"again"), DEADLINE_S) == b"AGAIN"
        assert client.stats().worker_count == 1

    assert results == [b"%d" % (2 * number) for number in numbers]
