"""`tq-worker` needs real threads."""

from tests.interop.programs.deployment import TIMEOUT_S, deployed
from tests.support.environments import sdk_environment


def test_an_application_that_eventlet_has_patched_is_refused_by_name(tmp_path):
    environment = sdk_environment(tmp_path / "environment", "eventlet", extras=["celery"])

    with (
        deployed(environment, tmp_path, "patched_by_eventlet.py") as site,
        site.start_worker("tq-worker", "patched_by_eventlet") as worker,
    ):
        assert worker.wait(TIMEOUT_S) == 70

    assert "do not call eventlet's monkey_patch()" in worker.log_path.read_text()
