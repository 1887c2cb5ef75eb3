"""`tq-worker` cannot run a celery-batches task, but serves the rest of its application."""

import pytest

from tests.interop.programs.deployment import TIMEOUT_S, deployed
from tests.support.environments import sdk_environment


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    return sdk_environment(tmp_path_factory.mktemp("batches"), "celery-batches", extras=["celery"])


def test_it_refuses_the_queue_of_a_batch_task(environment, tmp_path):
    with (
        deployed(environment, tmp_path, "with_batches.py") as site,
        site.start("tq-worker", "with_batches:app", "--queues", "celery,batches") as worker,
    ):
        assert worker.wait(TIMEOUT_S) == 2

    assert "the task count, whose Strategy is Batches.Strategy" in worker.log_path.read_text()


def test_it_serves_the_other_queues_beside_celery_worker(environment, tmp_path):
    with (
        deployed(environment, tmp_path, "with_batches.py") as site,
        site.start_worker("tq-worker", "with_batches"),
        site.start("celery", "-A", "with_batches", "worker", "-c", "1", "-Q", "batches"),
    ):
        assert site.run("python", "with_batches.py") == "[2, 3, 3, 3]"
