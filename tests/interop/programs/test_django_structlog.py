"""django-structlog carries a request's id into the logs of its task."""

import json

import pytest

from tests.interop.programs.deployment import both_workers, deployed
from tests.support.environments import sdk_environment


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    return sdk_environment(tmp_path_factory.mktemp("structlog"), "django-structlog", extras=["celery"])


@both_workers
def test_a_tasks_logs_have_its_id_and_the_requests(environment, tmp_path, worker):
    with (
        deployed(environment, tmp_path, "with_structlog.py") as site,
        site.start_worker(worker, "with_structlog"),
    ):
        site.run("python", "with_structlog.py")

    task_id, request_id = (tmp_path / "response").read_text().split()
    lines = map(json.loads, (tmp_path / "tasks.jsonl").read_text().splitlines())
    assert [(line["event"], line["task_id"], line["request_id"]) for line in lines] == [
        (event, task_id, request_id) for event in ("task_started", "shipped", "task_succeeded")
    ]
