"""Runs the checks of both outboxes, in a process of its own because Django's settings are global."""

import logging
import os
import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tq.testing.memory_broker import MemoryBroker


def run(framework, url, seeds):
    command = [sys.executable, "-m", __name__, framework, url, str(seeds)]
    finished = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert finished.returncode == 0, finished.stderr[-5000:]


def main(framework, url, seeds):
    pytest.register_assert_rewrite("tests.integration.outboxes")
    from tests.integration.outboxes import applications, scenarios
    from tests.integration.outboxes.histories import History
    from tq.integrations.outbox import relay as shared_relay
    from tq.integrations.sqlalchemy import outbox, relay

    logging.getLogger("tq").addHandler(logging.NullHandler())
    # Nothing waits for the clock: the checks decide when a rejected row is retried.
    shared_relay.RETRY_FIRST_S = shared_relay.RETRY_MAX_S
    shared_relay.FIRST_TIMEOUT_S = 90
    outbox.COMMIT_PAUSE_S = relay.CONTENTION_WAIT_S = relay.CONTENTION_POLL_S = 0
    kind = applications.DjangoApplication if framework == "django" else applications.SqlAlchemyApplication
    application = kind(url)
    for seed in range(int(seeds)):
        print(f"seed {seed}", file=sys.stderr)
        with pytest.MonkeyPatch.context() as patch:
            History(application, url.startswith("sqlite"), seed).check(patch)
    for scenario in scenarios.SCENARIOS:
        with pytest.MonkeyPatch.context() as patch:
            scenario(application, url, patch)
        assert application.count_rows() == 0


if __name__ == "__main__":
    with MemoryBroker() as broker:
        os.environ["TQ_BROKER_ADDR"] = broker.address
        main(*sys.argv[1:])
