"""The REST API of a broker process: ports, TLS, shutdown and OpenAPI conformance."""

import json
import os
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
import trustme

from lab.processes import Process, program
from tests.integration.broker.api.rest.serving import TASKS
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tq.model.ids import new_id, to_text

FUZZ_SECONDS_MAX = 900
"""Only a hang should reach it: the fuzzer needs minutes of CPU, and shares the machine with a browser."""
FUZZ_SEED = "20"
FUZZ_EXAMPLES = "3"


def addresses(broker: Process) -> dict[str, str]:
    found = broker.wait_for_event("ready")["addresses"]
    assert isinstance(found, dict)
    return found


def test_a_task_submitted_over_rest_is_there_after_a_restart(tmp_path: Path) -> None:
    task_id = to_text(new_id())
    with start_broker(tmp_path) as broker:
        rest = f"http://{addresses(broker)['rest']}"
        answer = httpx.post(f"{rest}{TASKS}", json={"task_type": "t", "task_id": task_id})
        assert answer.status_code == 201
        assert broker.stop() == 0
    with start_broker(tmp_path, log_path=tmp_path / "second.log") as broker:
        shown = httpx.get(f"http://{addresses(broker)['rest']}{TASKS}/{task_id}").json()

    assert shown["status"] == "pending"


def test_null_port_disables_rest(tmp_path: Path) -> None:
    config = tmp_path / "tq.yaml"
    config.write_text("api: {rest_port: null}\n")
    command = [program("tq-broker"), "--config", str(config), "--host", "127.0.0.1", "--port", "0"]
    command += ["--grpc-port", "0", "--data-dir", str(tmp_path / "data")]
    with Process(command, log_path=tmp_path / "broker.log") as broker:
        assert "rest" not in addresses(broker)


def test_a_port_that_is_taken_is_said_to_be_the_rest_port(tmp_path: Path) -> None:
    (tmp_path / "second").mkdir()
    with start_broker(tmp_path) as broker:
        port = addresses(broker)["rest"].rpartition(":")[2]
        with start_broker(tmp_path / "second", "--rest-port", port) as second:
            message = second.wait_for_event("cannot_start")["message"]
            assert second.wait() == 69

    assert "the rest port" in str(message)


def test_shutdown_ends_long_polls_and_exits_cleanly(tmp_path: Path) -> None:
    with start_broker(tmp_path) as broker, ThreadPoolExecutor() as pool:
        rest = f"http://{addresses(broker)['rest']}"
        task_id = httpx.post(f"{rest}{TASKS}", json={"task_type": "t"}).json()["task_id"]
        waiting = pool.submit(httpx.get, f"{rest}{TASKS}/{task_id}?wait=60", timeout=DEADLINE_S)
        _until_asked(rest)

        broker.terminate()

        assert waiting.result(DEADLINE_S).status_code == 503
        assert broker.wait() == 0
        assert not [line for line in broker.events() if line["level"] in ("error", "critical")]


def _until_asked(rest: str) -> None:
    """Wait until the metrics show that the long poll has arrived."""
    for _ in range(1_000):
        if any(
            line.startswith("tq_requests") and "Watch" in line and not line.endswith(" 0.0")
            for line in httpx.get(f"{rest}/metrics").text.splitlines()
        ):
            return
    raise AssertionError("the wait never arrived")


def test_rest_serves_tls_with_the_broker_certificate(tmp_path: Path) -> None:
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1")
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    issued.cert_chain_pems[0].write_to_path(certificate)
    issued.private_key_pem.write_to_path(key)
    context = ssl.create_default_context()
    authority.configure_trust(context)
    with start_broker(tmp_path, "--tls-cert", str(certificate), "--tls-key", str(key)) as broker:
        address = addresses(broker)["rest"]
        with httpx.Client(verify=context, base_url=f"https://{address}") as http:
            assert http.post(TASKS, json={"task_type": "t"}).status_code == 201
            assert http.get("/nothing").json()["code"] == "NOT_FOUND"
        with pytest.raises(httpx.HTTPError):
            httpx.get(f"https://{address}/livez")


@pytest.mark.timeout(FUZZ_SECONDS_MAX + 60)
def test_api_conforms_to_its_openapi_schema(tmp_path: Path) -> None:
    hooks = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    # A standalone broker answers cluster requests with 501. Any other 5xx is a failure.
    settings = tmp_path / "schemathesis.toml"
    settings.write_text(
        '[checks.not_a_server_error]\nexpected-statuses = ["2xx", "3xx", "4xx", 501]\n'
        # JSON Schema cannot describe cron expressions, time zones or the order of two times.
        # Nor can it say which filters of a list exclude each other.
        '[[operations]]\ninclude-name = ["PUT /api/v1/schedules/{name}", "GET /api/v1/search",'
        ' "GET /api/v1/tasks"]\n'
        'checks.positive_data_acceptance.expected-statuses = ["2xx", 400]\n'
        # Nor can it describe the rules between a workflow's members, or which tasks take signals.
        '[[operations]]\ninclude-name = ["POST /api/v1/workflows", "POST /api/v1/tasks/{task_id}/signals"]\n'
        'checks.positive_data_acceptance.expected-statuses = ["2xx", 400, 404, 409]\n'
        # Nor which steps a task has saved, or which filters exclude `parked`.
        '[[operations]]\ninclude-name = ["POST /api/v1/tasks/{task_id}/retry",'
        ' "POST /api/v1/tasks/bulk/retry"]\n'
        'checks.positive_data_acceptance.expected-statuses = ["2xx", 400, 404, 409]\n'
        # Nor that only a search takes an argument without a name, or which overrides may have a weight.
        "[[operations]]\n"
        'include-path-regex = "^/api/v1/(count|queues/.*/pause|tasks/purge|tasks/bulk/.*|limits/.*/.*)$"\n'
        'checks.positive_data_acceptance.expected-statuses = ["2xx", 400, 404, 409]\n'
        # Nor that only a profile of memory may lack a task type.
        '[[operations]]\ninclude-name = "GET /api/v1/profile"\n'
        'checks.positive_data_acceptance.expected-statuses = ["2xx", 400, 409]\n'
        # Nor that chains and groups emit nothing. The stream of a task that no worker runs never ends.
        '[[operations]]\ninclude-name = "GET /api/v1/tasks/{task_id}/emitted"\n'
        'checks.positive_data_acceptance.expected-statuses = ["2xx", 400, 404]\n'
        '[[operations]]\ninclude-name = "GET /api/v1/tasks/{task_id}/stream"\nenabled = false\n'
        # Such a task never answers or publishes either.
        '[[operations]]\ninclude-name = "POST /api/v1/tasks/{task_id}/ask"\nenabled = false\n'
        '[[operations]]\ninclude-name = "GET /api/v1/tasks/{task_id}/published/{name}"\nenabled = false\n'
        # A schema cannot say that a namespace exists, that `confirm` repeats the name, or a rate's period.
        '[[operations]]\ninclude-path-regex = "^/api/v1/namespaces"\n'
        'checks.positive_data_acceptance.expected-statuses = ["2xx", 400, 404]\n'
        # This phase would repeat the cases of a task at every place in the tree.
        '[[operations]]\ninclude-name = "POST /api/v1/workflows"\nphases.coverage.enabled = false\n'
        '[[operations]]\ninclude-name = "PUT /api/v1/workflow-schedules/{name}"\n'
        'phases.coverage.enabled = false\nchecks.positive_data_acceptance.expected-statuses = ["2xx", 400]\n'
    )
    with start_broker(tmp_path) as broker:
        document = f"http://{addresses(broker)['rest']}/openapi.json"
        command = [program("schemathesis"), "run", document, "--checks", "all", "--no-color"]
        command += ["--seed", FUZZ_SEED, "--max-examples", FUZZ_EXAMPLES, "--request-timeout", "10"]
        command += ["--generation-database", "none", "--workers", "1"]
        unmeasured = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE")}
        done = subprocess.run(
            command,
            cwd=tmp_path,
            env=unmeasured
            | {"SCHEMATHESIS_HOOKS": "tests.system.broker.api.rest.schemathesis_hooks", "PYTHONPATH": hooks},
            capture_output=True,
            text=True,
            timeout=FUZZ_SECONDS_MAX,
            check=False,
        )
        defects = [line for line in broker.events() if line["level"] in ("error", "critical")]

    assert done.returncode == 0, done.stdout[-6_000:] + done.stderr[-2_000:]
    assert not defects, json.dumps(defects)[:2_000]
