"""Durable tasks that one release begins and another finishes, with real brokers and workers."""

import shutil
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from msgpack import packb, unpackb

from lab.processes import TCP_ONLY, Process, broker_address
from tests.support.brokers import start_broker
from tests.support.release import (
    LAST_RELEASE,
    accepting_any_broker,
    extract_release,
    releases_since,
    upgrades_since,
)
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client
from tq.messages.workflows import CALL, SIGNAL, WAITING
from tq.model import ids

TURN = ["same", "inside", "same", "outside"]
STREAM = [*TURN, "one", *TURN, "two"]
SEQUENCE = ["first", "now", "second", "a", "b"]
CONVERSATION = (("user", "hi"), ("tool", "42"), ("user", "bye"))


class Site:
    """A broker of `release`, or of this tree, on the data in `directory`."""

    def __init__(self, directory, stack, release=None):
        self._directory = directory
        shutil.copy(Path(__file__).with_name("upgraded_tasks.py"), directory)
        command = release.command("tq.broker") if release else ()
        self._address = broker_address(
            stack.enter_context(start_broker(directory, *TCP_ONLY, command=command))
        )
        self.client = stack.enter_context(Client(self._address, timeout=DEADLINE_S))

    @contextmanager
    def worker(self, release=None):
        command = release.command("tq.worker.main") if release else (sys.executable, "-m", "tq.worker.main")
        log, env = self._directory / "worker.log", {"TQ_BROKER_ADDR": self._address}
        with Process((*command, "upgraded_tasks:app"), log_path=log, env=env, directory=self._directory):
            yield

    def start(self, task_type, *signals, **options):
        task_id = self.client.submit_task(task_type, packb([[], {}]), **options)
        self.wait_until_blocked(task_id)
        return self.send(task_id, *signals)

    def send(self, task_id, *signals):
        """Send each signal once the task has dealt with the one before."""
        for name, value in signals:
            self.client.signal(task_id, name, packb(value))
            self.wait_until_blocked(task_id)
        return task_id

    def wait_until_blocked(self, task_id):
        def is_blocked():
            steps, task = self.client.list_steps(task_id), self.client.get_task(task_id)
            is_waiting = any(each.kind in (SIGNAL, CALL) and each.state == WAITING for each in steps)
            return task.has_ended or (is_waiting and task.status in ("blocked", "scheduled"))

        wait_until(is_blocked, what=lambda: str(self.client.get_task(task_id)), every=0.01)

    def result(self, task_id):
        task = self.client.get_task(task_id)
        assert task.succeeded, (task.status, task.state_reason, task.error)
        return unpackb(task.result)

    def effects(self, task_id):
        return (self._directory / task_id).read_text().splitlines()

    def stream(self, task_id):
        """A marker is kept, so a value that is sent twice shows."""
        items = self.client.streams.read(task_id, timeout=DEADLINE_S)
        return [unpackb(item) if isinstance(item, bytes) else item for item in items]


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    return {
        each: extract_release(tmp_path_factory.mktemp("release"), each) for each in releases_since("0.2.0")
    }


@pytest.mark.parametrize("version", upgrades_since("0.2.0"))
def test_the_tasks_that_a_release_left_waiting_finish_after_an_upgrade(tmp_path, releases, version):
    release, has_streams = releases[version], version != "0.2.0"
    with ExitStack() as stack, accepting_any_broker():
        old = Site(tmp_path, stack, release)
        stack.enter_context(old.worker(release))
        sequence, parent = old.start("sequence", ("note", "a"), ("note", "b")), old.start("parent")
        races = [old.start("race", *CONVERSATION[:sent]) for sent in range(len(CONVERSATION))]
        if has_streams:
            streams = [old.start("stream"), old.start("stream", ("go", "one"))]
            cancelled = old.start("stream")

    with ExitStack() as stack:
        new = Site(tmp_path, stack)
        stack.enter_context(new.worker())
        assert new.result(new.send(sequence, ("go", "now"))) == SEQUENCE
        assert new.effects(sequence) == ["first", "second"]

        (call,) = (each for each in new.client.list_steps(parent) if each.kind == CALL)
        new.send(ids.to_text(call.child_id), ("go", 1))
        new.client.wait_for_tasks([parent], timeout=DEADLINE_S)
        assert (
            new.effects(parent) == ["child got 1", new.result(parent)] == ["child got 1", "after child got 1"]
        )

        if has_streams:
            for sent, task_id in enumerate(streams):
                new.send(task_id, *(("go", "one"), ("go", "two"))[sent:])
                assert (new.stream(task_id), new.effects(task_id)) == (STREAM, ["book", "answer", "answer"])
            new.client.cancel_task(cancelled)
            wait_until(lambda: "release" in new.effects(cancelled))
            assert new.effects(cancelled) == ["book", "answer", "release"]

        results = [new.result(new.send(each, *CONVERSATION[sent:])) for sent, each in enumerate(races)]
        assert results == [["hi", "42", "bye"]] * len(races)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("site"), stack)


def test_a_worker_of_the_last_release_resumes_the_tasks_that_this_one_suspended(site, releases):
    with site.worker():
        sequence = site.start("sequence", ("note", "a"), ("go", "now"))
        streams = [site.start("stream"), site.start("stream", ("go", "one"))]

    with site.worker(releases[LAST_RELEASE]):
        assert site.result(site.send(sequence, ("note", "b"))) == SEQUENCE
        assert site.effects(sequence) == ["first", "second"]
        for sent, task_id in enumerate(streams):
            site.send(task_id, *(("go", "one"), ("go", "two"))[sent:])
            assert (site.stream(task_id), site.effects(task_id)) == (STREAM, ["book", "answer", "answer"])
