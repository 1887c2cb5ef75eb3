"""`tq-sdk/testing` leaves no process and no directory behind, and says why a broker did not start."""

import os
import signal

import pytest

from lab.processes import has_ended
from tests.conformance import node
from tests.support.waiting import wait_until
from tests.support.ways_to_stop import EVERY, GROUP, family_of, send

START = 'const { startBroker } = await import("tq-sdk/testing");'


@pytest.fixture
def temporary(tmp_path):
    (tmp_path / "tmp").mkdir()
    return tmp_path / "tmp"


@pytest.fixture
def variables(temporary):
    """The broker must ignore those of a deployment."""
    return os.environ | {
        "PATH": node.path_with_broker(),
        "TMPDIR": str(temporary),
        "TQ_CONFIG": "missing.yaml",
    }


def test_stop_deletes_the_data_before_it_resolves(variables):
    source = f"""{START}
        const count = async () => (await import("node:fs")).readdirSync(process.env.TMPDIR).length;
        const broker = await startBroker();
        return [broker.address.split(":")[0], await count(), await broker.stop().then(count)];
    """

    assert node.evaluate(source, variables) == ["127.0.0.1", 1, 0]


@pytest.mark.parametrize(("number", "target"), [(signal.SIGKILL, GROUP), (signal.SIGTERM, EVERY)], ids=str)
def test_nothing_outlives_a_test_that_dies(number, target, variables, temporary, tmp_path):
    source = f"""{START} await startBroker(); console.log('{{"event": "started"}}');"""
    with node.start(source, tmp_path / "log", variables) as test:
        test.wait_for_event("started")
        family = family_of(test.pid)
        assert len(family) == 3

        send(test.pid, number, target)

        wait_until(lambda: all(has_ended(each.pid) for each in family))
    assert list(temporary.iterdir()) == []


@pytest.mark.parametrize(
    ("script", "text"),
    [(None, "Run `uv tool install --python 3.14 .`"), ("echo no disk >&2; exit 74", "its start\nno disk")],
)
def test_a_broker_that_does_not_start_rejects_with_the_cause(script, text, variables, temporary, tmp_path):
    if script:
        (tmp_path / "tq-broker").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "tq-broker").chmod(0o755)
    source = f"""{START}
        return startBroker().catch((error) => [error instanceof tq.TqError && error.name, error.message]);
    """

    name, message = node.evaluate(source, variables | {"PATH": str(tmp_path)})

    assert name == "BrokerNotStarted"
    assert text in message
    assert list(temporary.iterdir()) == []
