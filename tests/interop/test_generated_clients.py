"""Clients generated from `/openapi.json` with default options submit a task and read its result."""

import json
import pkgutil
import sys
from importlib import import_module

import httpx
import pytest

from lab.builds import cache_directory, run
from lab.processes import program
from tests.support.waiting import DEADLINE_S
from tq.broker.api.rest.models.parameters import WAIT_S_MAX

PYTHON_GENERATOR = "openapi-python-client==0.29.1"


@pytest.fixture(scope="module")
def document(rest_url, tmp_path_factory):
    path = tmp_path_factory.mktemp("generated") / "openapi.json"
    path.write_bytes(httpx.get(f"{rest_url}/openapi.json", timeout=DEADLINE_S).content)
    return path


@pytest.fixture(scope="module")
def generated(document):
    """The generated Python package, imported."""
    tools = cache_directory() / "generator"
    run(program("uv"), "venv", "--allow-existing", "--python", sys.executable, tools)
    run(program("uv"), "pip", "install", "--python", tools, PYTHON_GENERATOR)
    run(
        *(tools / "bin" / "openapi-python-client", "generate", "--path", document, "--fail-on-warning"),
        *("--meta", "none", "--output-path", document.parent / "tq_rest"),
        env={"PATH": str(tools / "bin")},  # it formats its output with ruff
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(document.parent)
        package = import_module("tq_rest")
        for module in pkgutil.walk_packages(package.__path__, "tq_rest."):
            import_module(module.name)
        yield package


@pytest.fixture
def client(generated, rest_url):
    with generated.Client(rest_url, raise_on_unexpected_status=True, timeout=2 * DEADLINE_S) as opened:
        yield opened


def test_python_client_submits_a_task_and_reads_its_result(generated, client):
    api, models = generated.api.default, generated.models
    retry = models.RetryPolicyBody(base_seconds=2)

    submitted = api.submit_task.sync(
        client=client, body=models.NewTask("add", payload_json={"a": 2, "b": 3}, retry=retry)
    )
    task = api.get_task.sync(submitted.task_id, client=client, wait=WAIT_S_MAX)

    assert (task.status, task.result_decoded.value, task.retry.base_seconds) == ("completed", 5, 2)


def test_python_client_changes_tasks_in_bulk_and_reads_errors(generated, client):
    api, models = generated.api.default, generated.models

    batch = api.submit_tasks.sync(client=client, body=models.NewTasks([models.NewTask("unserved")] * 3))
    cancelled = api.cancel_tasks.sync(client=client, body=models.CancelManyBody(task_ids=batch.task_ids))
    chosen = models.TaskFilter(task_type="unserved")
    deleted = api.delete_tasks.sync(client=client, body=models.DeleteManyBody(filter_=chosen))

    assert (cancelled.done, deleted.done) == (3, 3)
    assert api.get_task.sync(batch.task_ids[0], client=client).code == "TASK_NOT_FOUND"


def test_python_client_parses_every_read_that_needs_no_argument(generated, client, document):
    statuses = {}
    for item in json.loads(document.read_text())["paths"].values():
        read = item.get("get")
        if read and not any(parameter["required"] for parameter in read.get("parameters", ())):
            module = getattr(generated.api.default, read["operationId"])
            statuses[read["operationId"]] = module.sync_detailed(client=client).status_code

    assert statuses.pop("get_cluster") in (200, 501)
    assert statuses.pop("get_profile") == 400, "it needs either a task type or memory=true"
    assert "list_tasks" in statuses
    assert statuses == dict.fromkeys(statuses, 200)


def test_typescript_client_submits_a_task_and_reads_its_result(document, rest_url, copy_to_cache):
    project = copy_to_cache("tests/interop/typescript")
    tools = project / "node_modules" / ".bin"
    run("npm", "ci", "--no-audit", "--no-fund", directory=project)
    run(tools / "openapi-typescript", document, "--output", "schema.ts", directory=project)
    run(tools / "tsc", "--strict", "--module", "nodenext", "client.ts", directory=project)
    script = "import { add } from './client.js'; console.log(await add(process.argv[1], 20, 22));"

    assert run("node", "--input-type=module", "--eval", script, rest_url, directory=project) == "42\n"
