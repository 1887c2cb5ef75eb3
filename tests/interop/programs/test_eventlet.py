"""Workers and producers that eventlet or gevent has patched."""

import signal

import pytest

from tests.interop.programs.deployment import TIMEOUT_S, deployed
from tests.support.environments import sdk_environment
from tq import Client


@pytest.mark.parametrize("celery", ["celery", "celery==5.6.*"])
@pytest.mark.parametrize("library", ["eventlet", "gevent"])
def test_a_patched_worker_serves_a_patched_producer_and_stops(tmp_path, library, celery):
    environment = sdk_environment(tmp_path / "env", library, celery, extras=["celery"])

    with (
        deployed(environment, tmp_path, "green.py") as site,
        site.start("celery", "-A", "green", "worker", "-P", library, "-c", "20") as worker,
    ):
        assert site.run("python", "green.py", library).endswith("[190, 20, 'retried', 1]")
        worker.send(signal.SIGTERM)
        assert worker.wait(TIMEOUT_S) == 0
        with Client(site.variables["BROKER_URL"].removeprefix("tq://")) as client:
            assert {task.status for task in client.list_tasks().tasks} == {"completed"}

    assert "Traceback" not in worker.log_path.read_text()
