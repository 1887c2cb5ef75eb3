"""celery-singleton needs a Redis of its own for its locks."""

from lab.servers import RedisServer
from tests.interop.programs.deployment import TIMEOUT_S, deployed
from tests.support.environments import sdk_environment

WARNING = "keep a Redis for it and set singleton_backend_url"


def test_it_works_with_its_own_redis_and_a_worker_names_the_missing_setting(tmp_path):
    environment = sdk_environment(tmp_path / "environment", "celery-singleton", extras=["celery"])
    with RedisServer() as redis, deployed(environment, tmp_path, "with_singleton.py") as site:
        with site.start("tq-worker", "with_singleton:app", "--burst", name="without") as without:
            assert without.wait(TIMEOUT_S) == 0

        site.variables["REDIS_URL"] = redis.url
        first, second = site.run("python", "with_singleton.py").split()
        with site.start("tq-worker", "with_singleton:app", "--burst") as worker:
            assert worker.wait(TIMEOUT_S) == 0
        third, _ = site.run("python", "with_singleton.py").split()

    assert first == second != third
    assert WARNING in without.log_path.read_text() and WARNING not in worker.log_path.read_text()
