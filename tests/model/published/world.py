"""Runs a program in virtual time, on the real step code and state machine."""

import random
from types import SimpleNamespace
from unittest.mock import patch

import msgpack

from tests.model.broker import BlockingClient
from tests.model.conversations import world as conversations
from tests.model.conversations.programs import CRASH, DEPLOY, DRAIN, FAILOVER, Event
from tests.model.execution import ROOT_ID, ModelApp, ModelConnection
from tests.model.published import task
from tests.model.published.judge import Judge
from tests.model.published.programs import Program
from tq.app.steps.primitives import publish_thread
from tq.broker.engine.workflows.published import read_published
from tq.broker.machine.commands import SetPublished, SubmitTasks
from tq.messages import PublishValues, ReadPublished

APP = ModelApp("nowhere.invalid:1", replay="strict")
ROOTS = task.register(APP)
TASKS = SimpleNamespace(app=APP, registry=APP.registry())
LIMIT_MS = 600_000
LATE_SHARE = 0.3


class World(conversations.World):
    """Has the worker and the faults of a conversation. Some writes arrive again late, as after a failover."""

    def __init__(self, program, events=()):
        self._judge = Judge(program)
        self._watched = set()
        setting = SimpleNamespace(**vars(program), events=events, first_release=task.FIRST, judge=self._judge)
        super().__init__(setting, TASKS)
        self._round_s = self._rng.choice((0.001, 0.003, 1))
        self.broker._handlers[PublishValues] = self._write

    def run(self):
        """Return what is wrong."""
        broker = self.broker
        ModelConnection.client, ModelConnection.async_client = (
            BlockingClient(broker),
            conversations.Network(self),
        )
        spec = ROOTS[self.conversation.is_blocking].s(0, 0).to_node().task
        with patch.object(publish_thread, "watch", self._watch):
            broker.apply(SubmitTasks((spec._replace(task_id=ROOT_ID),)))
            self.loop.run_until(lambda: not broker.state.live_tasks, LIMIT_MS)
            result = broker.rows.results.get(broker.find(ROOT_ID).seq)
            self._judge.on_end(result and msgpack.unpackb(result), self.record.parkings)
            self._abandon(2 * LIMIT_MS)
        return self._judge.problems

    def some_faults(self, rng):
        """Call after `run`. Return faults at two of its log entries."""
        kinds = rng.sample((CRASH, CRASH, DRAIN, FAILOVER, DEPLOY), 2)
        return sorted(Event(rng.randint(1, self._points), kind, task.SECOND) for kind in kinds)

    def _write(self, _peer, request, on_reply):
        if self._rng.random() < LATE_SHARE:
            self.loop.call_later(self._rng.uniform(0, 0.01), self.broker.apply, SetPublished(*request))
        on_reply(self.broker.apply(SetPublished(*request)))

    def _watch(self, app, run):
        """Stands in for the thread that stores values in the background."""

        def serve():
            self._watched.remove(run)
            if run.has_work:
                self._watch(app, run)
                if (request := run.next_request()) is not None:
                    run.on_reply(request, self.broker.handle(request))

        if run not in self._watched:
            self._watched.add(run)
            self.loop.call_later(self._round_s, serve)

    def _on_applied(self, outcome):
        values = read_published(self.broker.state, ReadPublished(ROOT_ID)).values
        self._judge.on_read({name: msgpack.unpackb(value) for name, value in values})
        super()._on_applied(outcome)


def check(seed):
    """Run a program undisturbed, and then with two faults. Return what is wrong, if anything."""
    world, faults = World(program := Program(seed)), []
    if not (problems := world.run()):
        faults = world.some_faults(random.Random(seed))
        problems = World(program, faults).run()
    return f"seed {seed}, {faults}: {problems[0]}" if problems else None
