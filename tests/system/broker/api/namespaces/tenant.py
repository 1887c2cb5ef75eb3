"""A namespace filled with one of everything. Ids and names are the same in each; values carry its marker."""

from contextlib import suppress

import msgpack

from tests.support.samples import ASKED, DEAD, DONE, HOUR_MS, OURS, RUNNING, SESSION, TASK_ID, publish
from tests.system.broker.api.namespaces.callers import Refused
from tq import messages as m
from tq.messages.workflows import SIGNAL
from tq.model.ids import new_id
from tq.model.limits import HEARTBEAT_MS_MAX
from tq.model.task import BreakerSpec, Cause, FlowSpec, TaskSpec

THEIRS = "their-data"
READY = new_id()


class Tenant:
    """`worker` holds a session, a lease, a subscription and a watch. `reader` holds nothing."""

    def __init__(self, name, marker, worker, reader):
        self.name, self.marker, self.worker, self.reader = name, marker, worker, reader
        self.token = self._run_tasks()
        self._add_the_rest()

    def _task(self, task_id, task_type, **options):
        marker = self.marker
        return TaskSpec(
            task_id, task_type, marker.encode(), timeout_ms=HOUR_MS, metadata={"owner": marker}, **options
        )

    def _run_tasks(self):
        marker, breaker = self.marker, FlowSpec(breaker=BreakerSpec(1, HOUR_MS, "acme", "vendor"))
        tasks = (
            self._task(DEAD, marker, max_retries=0, flow=breaker),
            self._task(DONE, marker),
            self._task(RUNNING, marker),
        )
        register = m.Register(
            SESSION, "w", ("default",), (marker,), 0, (), HEARTBEAT_MS_MAX, host=marker, release=marker
        )
        self.worker.ask_all(m.Submit(tasks), register)
        tokens = {task.task_id: task.token for task in self.worker.ask(m.Claim(3)).tasks}
        ends = (
            m.SettleItem(DEAD, tokens[DEAD], Cause.ERROR, error=marker),
            m.SettleItem(DONE, tokens[DONE], result=marker.encode()),
        )
        self.worker.ask_all(m.Settle(ends), m.SaveStep(m.StepRef(RUNNING, tokens[RUNNING], marker)))
        self.worker.ask(m.AwaitStep(m.StepRef(RUNNING, tokens[RUNNING], marker), SIGNAL, 0))
        self.worker.ask(m.Emit(RUNNING, tokens[RUNNING], 0, (msgpack.packb(marker),)))
        self.worker.ask(publish(RUNNING, tokens[RUNNING], msgpack.packb(marker)))
        self.worker.ask(m.Signal(RUNNING, "asked", ASKED, is_asked=True))
        answer = m.NewAnswer(ASKED, value=msgpack.packb(marker))
        self.worker.ask(m.SaveStep(m.StepRef(RUNNING, tokens[RUNNING], "answer"), answer=answer))
        return tokens[RUNNING]

    def _add_the_rest(self):
        marker = self.marker
        waiting = [self._task(TASK_ID, marker, queue="mail"), self._task(READY, marker)]
        waiting += [self._task(new_id(), "t", queue=marker) for _ in range(1 if marker == OURS else 9)]
        self.worker.ask_all(
            m.Submit(tuple(waiting)),
            m.PauseQueue("held"),
            m.SetLimit("queue", "mail", 5),
            m.SetLimit("queue", marker, 5),
            m.SetSchedule(m.ScheduleSpec("s", self._task(TASK_ID, marker), every_ms=300 * 24 * HOUR_MS)),
            m.KvPut("k", "", marker.encode()),
            m.KvPut(marker, "", b""),
            m.KvWatch(("k",)),
            m.Subscribe(("t",)),
        )

    def state(self):
        """Return all that it holds, without ages and rates. Also send its marker to listeners of `new`."""
        marker = self.marker.encode()
        self.reader.ask(m.KvPut("new", "", marker))
        tasks, queues, limits, workers, *rest = self.reader.ask_all(
            m.ListTasks(),
            m.ListQueues(),
            m.ListLimits(),
            m.ListWorkers(),
            m.ListSchedules(),
            m.ListSteps(RUNNING),
            m.ReadStream(RUNNING),
            m.ReadPublished(RUNNING),
            m.ListFailures(),
            m.KvList(),
            m.KvGet(("k",)),
            m.Publish("t", marker),
            m.Publish("new", marker),
        )
        (own,) = (each for each in self.reader.ask(m.ListNamespaces()).namespaces if each.name == self.name)
        return [
            own,
            [task._replace(state_reason="") for task in tasks.tasks],
            [
                queue.stats._replace(oldest_pending_age_ms=0, in_per_minute=0, out_per_minute=0)
                for queue in queues.queues
            ],
            limits,
            [worker._replace(last_heartbeat_ms=0) for worker in workers.workers],
            [push for push in self.pushes() if isinstance(push, m.Drain)],
            *rest,
        ]

    def pushes(self):
        with suppress(Refused):  # a test may have deleted the namespace, or taken over the session
            self.worker.ask(m.Ping())
        return self.worker.pushes

    def close(self):
        self.worker.close()
        self.reader.close()
