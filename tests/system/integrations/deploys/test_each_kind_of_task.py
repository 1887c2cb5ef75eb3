"""A worker that lacks a task's code leaves the task to another, whatever the deploy has changed."""

from contextlib import ExitStack

import pytest
from celery import Celery

from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.deploys.programs import FILES, start_worker, write

CHANGES = {
    # The change: the name that is sent, and the releases that have it.
    "unchanged": ("kept", {"old", "new"}),
    "added": ("added", {"new"}),
    "removed": ("removed", {"old"}),
    "renamed, sent by the old release": ("before", {"old"}),
    "renamed, sent by the new release": ("after", {"new"}),
    "renamed with an alias, sent by the old release": ("moved_from", {"old", "new"}),
    "renamed with an alias, sent by the new release": ("moved_to", {"new"}),
}
WITHOUT_CODE = {
    # The worker: what becomes of each kind of task while no worker has its code.
    "python": {"plain": "pending", "durable": "pending"},
    "node": {"plain": "pending", "durable": "pending"},
    "django": {"plain": "parked", "durable": "parked", "shop.tasks": "parked"},
    "celery": {"plain": "dead_letter"},
}


class Deploy:
    def __init__(self, worker, directory, address, sender, stack):
        self.worker = worker
        self.directory = directory
        self.address = address
        self.sender = sender
        self.client = sender.client
        self.stack = stack
        self.processes = {}
        self.externals = {}

    def start(self, *releases):
        for release in releases:
            process = start_worker(self.worker, release, self.directory, self.address)
            self.processes[release] = self.stack.enter_context(process)
        for process in self.processes.values():
            wait_until(lambda p=process: p.pid in self._pids(), what=process.log_tail)

    def stop(self, release):
        assert self.processes.pop(release).stop() == 0

    def send(self, kind, name):
        """No task has a retry to use, so any failure would end it."""
        task_type = f"{kind}.{name}"
        if self.worker == "celery":
            with Celery(broker=f"tq://{self.address}", set_as_current=False) as app:
                return app.send_task(task_type, (7,)).id
        if kind == "shop.tasks":
            return self.client.submit_task(task_type, b'{"args": [7]}', max_retries=0)
        if task_type not in self.externals:
            self.externals[task_type] = self.sender.external(name=task_type, max_retries=0)(
                lambda number: None
            )
        return self.externals[task_type].send(7).id

    def begin_durable(self, name):
        """Return a task that has saved a step and a compensation, and waits for a signal."""
        task_id = self.send("durable", name)
        wait_until(lambda: "'go'" in self.client.get_task(task_id).state_reason, what=self._logs)
        return task_id

    def outcome(self, task_id, expected):
        """Wait until the task has ended or is in the expected state, and return its state."""

        def settled():
            task = self.client.get_task(task_id)
            state = "parked" if task.state_reason.startswith("parked:") else task.status
            return (task.has_ended or state == expected) and state

        return wait_until(settled, what=self._logs)

    def _pids(self):
        return [each.pid for each in self.client.workers()]

    def _logs(self):
        return "\n".join(each.log_tail() for each in self.processes.values())


def send_every_change(deploy, begun):
    """Return the id for each kind of task and each change. The durable tasks have begun, and are woken."""
    sent = {}
    for kind in WITHOUT_CODE[deploy.worker]:
        for change, (name, _) in CHANGES.items():
            if kind == "durable":
                deploy.sender.handle(begun[change]).signal("go")
            sent[kind, change] = begun[change] if kind == "durable" else deploy.send(kind, name)
    return sent


def begin_durable_tasks(deploy):
    has_durable_tasks = "durable" in WITHOUT_CODE[deploy.worker]
    return {change: deploy.begin_durable(name) for change, (name, _) in CHANGES.items() if has_durable_tasks}


def assert_outcomes(deploy, sent, expected):
    # A worker takes the oldest task first, so it has met the others once this one has run.
    deploy.client.wait_for_tasks([deploy.send("plain", "kept")], DEADLINE_S)
    assert {key: deploy.outcome(task_id, expected[key]) for key, task_id in sent.items()} == expected


@pytest.mark.parametrize("worker", WITHOUT_CODE)
def test_a_task_waits_for_a_worker_that_has_its_code_unless_it_is_celerys(worker, tmp_path, address, sender):
    write(tmp_path, FILES[worker])
    with ExitStack() as stack:
        deploy = Deploy(worker, tmp_path, address, sender, stack)
        deploy.start("old", "new")
        if worker != "celery":  # where the outcome depends on which worker gets the task
            sent = send_every_change(deploy, begin_durable_tasks(deploy))
            assert_outcomes(deploy, sent, dict.fromkeys(sent, "completed"))

        for alone, other in (("old", "new"), ("new", "old")):
            begun = begin_durable_tasks(deploy)
            deploy.stop(other)
            sent = send_every_change(deploy, begun)
            expected = {
                (kind, change): "completed" if alone in CHANGES[change][1] else WITHOUT_CODE[worker][kind]
                for kind, change in sent
            }
            assert_outcomes(deploy, sent, expected)

            deploy.start(other)
            at_last = {
                key: state if state == "dead_letter" else "completed" for key, state in expected.items()
            }
            assert_outcomes(deploy, sent, at_last)

    assert list(tmp_path.glob("refunded-*")) == []
