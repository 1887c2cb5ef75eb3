"""celery-batches under `celery worker`."""

import signal

import pytest

from tests.interop.programs.deployment import TIMEOUT_S, deployed
from tests.support.environments import sdk_environment
from tests.support.waiting import wait_until
from tq import Client

WORKER = ("celery", "-A", "counting_batches", "worker", "-c", "2", "--prefetch-multiplier", "5")


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    return sdk_environment(tmp_path_factory.mktemp("batches"), "celery-batches", extras=["celery"])


@pytest.mark.parametrize("acks_late", [False, True])
def test_each_call_is_handled_once_across_a_warm_restart(environment, tmp_path, acks_late):
    with (
        deployed(environment, tmp_path, "counting_batches.py", ACKS_LATE=str(acks_late)) as site,
        Client(site.variables["BROKER_URL"].removeprefix("tq://")) as client,
    ):
        # The first worker handles more than its prefetch count, and is stopped with calls outstanding.
        for first, last, completed in ((0, 23, 15), (23, 30, 30)):
            site.run("python", "counting_batches.py", str(first), str(last))
            with site.start(*WORKER) as worker:
                wait_until(
                    lambda count=completed: client.list_tasks(status="completed").total >= count,
                    TIMEOUT_S,
                    what=worker.log_tail,
                )
                worker.send(signal.SIGTERM)
                assert worker.wait(TIMEOUT_S) == 0

    assert sorted(map(int, (tmp_path / "handled").read_text().split())) == list(range(30))
