"""Three named namespaces beside `default`: a busy one, an idle one, and one that is deleted and recreated.

They use the same task ids, each with its namespace's number as the payload.

- I25: a namespace has every task that it acknowledged, with its own payload, and no other namespace's task.
- I26: all nodes end with the same shared rows, none of them from a deleted namespace.
- I27: the whole log is released for trimming, although a namespace is idle.
"""

from collections import defaultdict
from functools import partial

from tq.broker.machine.commands import AddNamespace, CancelTask, RemoveNamespace, SubmitTasks, Tick
from tq.broker.storage import keys
from tq.broker.tables import SharedTable, Table
from tq.errors import Outcome, TqError
from tq.messages import NamespaceSettings
from tq.model.task import TaskSpec

BUSY, IDLE, TEMPORARY = "busy", "idle", "temporary"


class NamespaceClients:
    def __init__(self, world, nodes, history, rate):
        self._world, self._nodes, self._counts, self._rate = world, nodes, history.counts, rate
        self._rng = world.stream("namespaces")
        self._made = 0
        self._acknowledged = defaultdict(set)
        """Task ids by namespace number. Those in `_possible` were submitted and not rejected."""
        self._possible = defaultdict(set)
        self._deleted = set()
        self.is_stopped = False

    def start(self):
        if self.is_stopped:
            return
        self._world.after(self._rng.expovariate(self._rate), self.start)
        leading = [node for node in self._nodes if node.is_leading and node.broker is not None]
        if leading:
            process = self._rng.choice(leading).process
            process.loop.call_soon(self._act, process.broker)

    def _act(self, broker):
        rng, directory = self._rng, broker.machine.namespaces.by_name
        for name in (BUSY, IDLE, TEMPORARY):
            if name not in directory:
                broker.propose_in(0, AddNamespace(name, NamespaceSettings()), lambda _: None)
        if TEMPORARY in directory and rng.random() < 0.1:
            on_reply = partial(self._on_deleted, directory[TEMPORARY].number)
            broker.propose_in(0, RemoveNamespace(TEMPORARY), on_reply)
        self._made += 1
        task_id, earlier = (n.to_bytes(16, "big") for n in (self._made, rng.randint(1, self._made)))
        for name in (BUSY, TEMPORARY):
            if name in directory and rng.random() < 0.7:
                number = directory[name].number
                task = TaskSpec(task_id, "t", b"%d" % number, delay_ms=rng.choice((0, 100)))
                self._possible[number].add(task_id)
                broker.propose_in(number, SubmitTasks((task,)), partial(self._on_submitted, number, task_id))
                broker.propose_in(number, rng.choice((CancelTask(earlier, False), Tick())), lambda _: None)

    def _on_submitted(self, number, task_id, reply):
        if not isinstance(reply, TqError):
            self._counts["submits in namespaces"] += 1
            self._acknowledged[number].add(task_id)
        elif reply.outcome is not Outcome.UNKNOWN:
            self._possible[number].discard(task_id)

    def _on_deleted(self, number, reply):
        if not isinstance(reply, TqError):
            self._counts["namespaces deleted"] += 1
            self._deleted.add(number)

    def problems(self):
        """The invariants that do not hold yet. Call it repeatedly once the faults and writes have ended."""
        brokers = [node.broker for node in self._nodes if node.broker is not None]
        rows = [tuple(row for table in SharedTable for row in each.store.scan(table)) for each in brokers]
        prefixes = {partition.store.prefix for each in brokers for partition in each.named.values()}
        holds = {
            "I25 a namespace has the wrong tasks": all(
                self._has_its_tasks(number, partition)
                for each in brokers
                for number, partition in each.named.items()
            ),
            "I25 a namespace is lost": all(
                len(each.named) >= 2 for each in brokers if self._counts["submits in namespaces"]
            ),
            "I26 shared rows differ": len(set(rows)) <= 1,
            "I26 a deleted namespace is left": not any(self._deleted & set(each.named) for each in brokers)
            and all(key[: keys.NAMESPACE_BYTES] in prefixes for each in rows for key, _ in each),
            "I27 the log is not released": all(each.released_index == each.applied_index for each in brokers),
        }
        return [name for name, is_true in holds.items() if not is_true]

    def _has_its_tasks(self, number, partition):
        task_ids = {*partition.machine.state.live_tasks, *dict(partition.store.scan(Table.ENDED))}
        payloads = [payload for _, payload in partition.store.scan(Table.PAYLOAD)]
        is_between = self._acknowledged[number] <= task_ids <= self._possible[number]
        return is_between and payloads == [b"%d" % number] * len(task_ids)
