"""RedBeat schedules tasks on tq from a Redis of its own."""

import pytest

from lab.servers import RedisServer
from tests.interop.programs.deployment import TIMEOUT_S, both_workers, deployed
from tests.support.environments import sdk_environment
from tests.support.waiting import wait_until

WARNING = "keep a Redis for it and set redbeat_redis_url"


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    return sdk_environment(tmp_path_factory.mktemp("redbeat"), "celery-redbeat", extras=["celery"])


@both_workers
def test_configured_and_added_entries_run(environment, tmp_path, worker):
    with (
        RedisServer() as redis,
        deployed(environment, tmp_path, "with_redbeat.py", REDIS_URL=redis.url) as site,
        site.start_worker(worker, "with_redbeat") as process,
        site.start("celery", "-A", "with_redbeat", "beat", name="beat") as beat,
    ):
        wait_until((tmp_path / "configured").exists, TIMEOUT_S, what=beat.log_tail)
        site.run("python", "with_redbeat.py")
        wait_until((tmp_path / "added").exists, TIMEOUT_S, what=beat.log_tail)

    assert WARNING not in process.log_path.read_text()


@both_workers
def test_a_worker_names_the_missing_setting(environment, tmp_path, worker):
    with (
        deployed(environment, tmp_path, "with_redbeat.py") as site,
        site.start_worker(worker, "with_redbeat") as process,
    ):
        wait_until(lambda: WARNING in process.log_path.read_text(), TIMEOUT_S, what=process.log_tail)
