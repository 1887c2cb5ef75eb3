"""Seeded histories of transactions, faults and relays, checked against the order of the commits.

Each actor has a thread and a database connection, but only one runs at a time. The others act while one is
in a submit, which is where a relay can be overtaken.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random

from tests.integration.outboxes.applications import app, note, other_note
from tq import (
    BadRequest,
    BrokerUnavailable,
    Client,
    Concurrency,
    Debounce,
    InvalidStatus,
    OutcomeUnknown,
    QueueFull,
)

STEPS = 60
FAULTS = {None: 10, "outage": 2, "lost reply": 2, "crash": 3, "full queue": 1}


class Crash(BaseException):
    """The process dies between a submit and its delete."""


class Actor:
    def __init__(self):
        self.thread, self.is_busy, self.writer = ThreadPoolExecutor(1), False, None
        self.levels = []
        """The values that each open transaction or savepoint has sent."""

    def run(self, function, *arguments):
        self.is_busy = True
        with suppress(Crash):
            self.thread.submit(function, *arguments).result()
        self.is_busy = False


class History:
    def __init__(self, application, has_one_writer, seed):
        self.application, self.random, self.name = application, Random(seed), f"seed-{seed}"
        self.writers, self.relays = [Actor() for _ in range(3)], [Actor(), Actor()]
        self.has_one_writer, self.has_faults, self.depth = has_one_writer, True, 0
        self.keys, self.committed, self.submitted, self.rejected = [], [], [], set()
        self.submit = Client.submit_tasks

    def check(self, patch):
        patch.setattr(self.application.relay_module, "BATCH_ROWS_MAX", self.random.choice([2, 5, 500]))
        patch.setattr(Client, "submit_tasks", lambda client, specs, **_: self.on_submit(client, specs))
        try:
            self.act(STEPS)
            self.end_transactions()
            self.has_faults = False
            self.application.burst()
            self.check_that_only_rejected_keys_wait()
            self.rejected.clear()
            self.application.retry_now()
            self.application.burst()
        finally:
            for actor in self.writers + self.relays:
                actor.run(self.application.close_thread)
                actor.thread.shutdown()
        assert self.application.count_rows() == 0
        assert set(self.submitted) == set(self.committed)
        self.check_order()

    def act(self, steps):
        for _ in range(steps):
            is_open = [each for each in self.writers if each.levels]
            actors = is_open if is_open and self.has_one_writer else self.writers * 2 + self.relays
            actor, chance = self.random.choice(actors), self.random.random()
            if chance < 0.05:
                self.release_debounce_key()
            elif chance < 0.1 and not is_open and not self.depth:
                self.rejected.clear()
                self.application.retry_now()
            elif not actor.is_busy and actor in self.relays:
                actor.run(self.application.relay, self.random.randint(1, 3))
            elif not actor.is_busy:
                self.write(actor)

    def write(self, actor):
        if not actor.levels:
            actor.writer = self.application.writer(is_plain=self.random.random() < 0.5)
        (step,) = self.random.choices(["send", "begin", "commit", "rollback"], [8, 1, 5, 1])
        if step == "begin" or not actor.levels:
            actor.levels.append([])
            actor.run(actor.writer.begin)
        if step in ("send", "begin"):
            for _ in range(self.random.randint(1, 3)):
                actor.run(actor.writer.send, self.new_call(actor))
            if self.random.random() < 0.7:
                actor.run(actor.writer.flush)
        else:
            self.end(actor, step)

    def end(self, actor, step):
        values = actor.levels.pop()
        if step == "commit":
            (actor.levels[-1] if actor.levels else self.committed).extend(values)
        actor.run(getattr(actor.writer, step))

    def end_transactions(self):
        while is_open := [each for each in self.writers if each.levels]:
            self.end(self.random.choice(is_open), "commit")

    def new_call(self, actor):
        value, key = len(self.keys), f"{self.name}-{self.random.choice('aab')}"
        ordered, debounce = Concurrency(1, key=key, name="shared", ordered=True), Debounce("1h", key=key)
        function, queue, options = self.random.choice(
            [
                (note, "first", {}),
                (note, "first", {"concurrency": ordered}),
                (other_note, "second", {"concurrency": ordered}),
                (note, "debounced", {"debounce": debounce}),
                (note, "debounced", {"debounce": debounce}),
                (note, "debounced", {"debounce": debounce, "concurrency": ordered}),
            ]
        )
        self.keys.append({(option, key) for option in options})
        actor.levels[-1].append(value)
        if self.random.random() < 0.05:
            self.rejected.add(value)
        return function.options(queue=f"{self.name}-{queue}", **options).prepare(value)

    def on_submit(self, client, specs):
        (fault,) = self.random.choices(list(FAULTS), FAULTS.values()) if self.has_faults else [None]
        self.let_others_act()
        values = [value_of(spec.payload) for spec in specs]
        if fault == "outage":
            raise BrokerUnavailable("down")
        if fault == "full queue":
            raise QueueFull("full")
        if self.rejected.intersection(values):
            raise BadRequest("rejected")
        self.submit(client, specs)
        self.submitted += values
        self.let_others_act()
        if fault:
            raise Crash if fault == "crash" else OutcomeUnknown("no reply")

    def let_others_act(self):
        if self.has_faults and self.depth < 2 and self.random.random() < 0.3 / (self.depth + 1):
            self.depth += 1
            self.act(self.random.randint(1, 8))
            if self.has_one_writer:  # an open transaction would block the delete
                self.end_transactions()
            self.depth -= 1

    def release_debounce_key(self):
        """As when a worker starts the waiting task, the key's next send creates another."""
        for task in app.client.list_tasks(queue=f"{self.name}-debounced", limit=1).tasks:
            with suppress(InvalidStatus):
                app.client.cancel_task(task.task_id)

    def check_that_only_rejected_keys_wait(self):
        blocked = set()
        for value in self.committed:
            if value not in self.submitted and (value in self.rejected or self.keys[value] & blocked):
                blocked |= self.keys[value]
            else:
                assert value in self.submitted, value

    def check_order(self):
        stored = app.client.list_tasks(queue=f"{self.name}-debounced", limit=1000).tasks  # newest first
        newest = [value_of(app.client.get_task(each.task_id, with_payload=True).payload) for each in stored]
        for key in set().union(*self.keys):
            expected = [value for value in self.committed if key in self.keys[value]]
            assert [value for value in dict.fromkeys(self.submitted) if key in self.keys[value]] == expected
            if key[0] == "debounce":
                assert [value for value in newest if key in self.keys[value]][:1] == expected[-1:], "stale"


def value_of(payload):
    return note.definition.decode_arguments(payload)[0][0]
