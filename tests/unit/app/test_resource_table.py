"""The rules of `ResourceTable`, over generated gets, resets and exits in random interleavings."""

import random

import pytest

from tq.app.resources.spec import ResourceSpec
from tq.app.resources.table import Attempt, ResourceTable, State, Value

SEEDS = range(1_500)
MOVED, BLOCKED = True, False


class OpeningFailed(Exception):
    pass


class Task(Attempt):
    is_halted = False


def define():
    def generator():
        yield

    return ResourceSpec(generator, owner=None)


class Process:
    """Drives the table as `Resource` does. Each thread is a generator that yields whether it has moved.

    It checks the rules against records of its own:
    got: the values that each attempt or value may be using.
    broken: the values that were reset, or that use one that was.
    """

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.table = ResourceTable(lambda thread: None)
        self.resources = [define() for _ in range(rng.randint(1, 4))]
        self.uses = {
            resource: [each for each in self.resources[:index] if rng.random() < 0.5]
            for index, resource in enumerate(self.resources)
        }
        self.got, self.broken = {}, set()
        self.has_timer_fired = False
        self.opened_beside = 0

    def run(self):
        threads = [self.attempt(number) for number in range(self.rng.randint(2, 6))] + [self.outsider()]
        blocked = set()
        while threads:
            if len(blocked) == len(threads):  # time passes only when nothing else can happen
                assert not self.has_timer_fired, "a wait lasts for ever"
                self.has_timer_fired = True
                blocked.clear()
            thread = self.rng.choice([each for each in threads if each not in blocked])
            outcome = next(thread, None)
            if outcome is BLOCKED:
                blocked.add(thread)
                continue
            if outcome is None:
                threads.remove(thread)
            self.has_timer_fired = False
            blocked.clear()
        return self

    # Threads

    def attempt(self, thread):
        task = Task(thread, None)
        self.got[task], has_reset = set(), False
        for _ in range(self.rng.randint(1, 6)):
            resource = self.rng.choice(self.resources)
            if self.rng.random() < 0.3:
                self.reset(resource, task)
                has_reset = True
            else:
                if has_reset:  # asking again gives up what is broken
                    self.got[task] -= self.broken
                try:
                    yield from self.get(resource, task)
                except OpeningFailed:
                    break
            yield MOVED
        if self.rng.random() < 0.1:  # it is abandoned, and keeps its values
            task.is_halted = True
            return
        del self.got[task]
        for value in self.table.end(task):
            yield from self.close_if_unused(value)

    def outsider(self):
        for _ in range(self.rng.randint(0, 2)):
            yield MOVED
            for value in self.reset(self.rng.choice(self.resources), None):
                yield from self.close_if_unused(value)

    # What `Resource` and its values do

    def reset(self, resource, holder):
        values, _ = self.table.reset(resource, holder)
        own = {each for each in self.got.get(holder, ()) if each.resource is resource}
        assert own <= set(values) | self.broken, "a reset misses the caller's value"
        assert not own or own & set(values), "a late reset hits the replacement"
        self.broken.update(values)
        self.broken.update(
            each for each in self.got if isinstance(each, Value) and self.used_by(each) & self.broken
        )
        return values

    def get(self, resource, holder):
        holder.awaited.append(resource)
        try:
            while True:
                had = set(holder.held.values())
                if value := self.table.take(resource, None, holder):
                    break
                if self.table.current(resource, None) is None:
                    yield from self.open(Value(resource, None, None))
                else:
                    yield BLOCKED
        finally:
            holder.awaited.remove(resource)
        assert value.state is State.OPEN, "a value that is not open is given out"
        assert value in had or value not in self.broken, "a reset value is given to somebody new"
        assert all(each is value for each in self.got[holder] if each.resource is resource), "a value changes"
        self.got[holder].add(value)

    def open(self, value):
        self.table.add(value)
        self.got[value] = set()
        yield MOVED
        is_forced = yield from self.await_replaced(value)
        old = [each for each in self.table.opened if each.resource is value.resource]
        assert not old or is_forced or self.opened_beside, "two values of a resource are open"
        try:
            for resource in self.uses[value.resource]:
                yield from self.get(resource, value)
                yield MOVED
            if self.rng.random() < 0.05:
                raise OpeningFailed
        except OpeningFailed:
            self.remove(value)
            raise
        self.table.mark_open(value)
        yield MOVED

    def await_replaced(self, value):
        """Return whether it has stopped waiting for values that have not closed."""
        while replaced := self.table.still_replaced(value):
            if self.table.is_deadlocked(value):
                running = [each for each in self.got if isinstance(each, Task) and not each.is_halted]
                used = {used for each in running if not each.awaited for used in self.used_by(each)}
                assert used.isdisjoint(replaced), "a holder that can finish counts as stuck"
                if self.has_timer_fired:
                    value.replaced = []
                    self.opened_beside += 1
                    return True
            for each in replaced:
                yield from self.close_if_unused(each)
            yield BLOCKED if self.table.still_replaced(value) else MOVED
        return False

    def close_if_unused(self, value):
        for each in self.table.unused(value):
            if self.table.mark_closing(each):
                assert each in self.broken, "a value closes without a reset"
                assert not any(each in self.used_by(user) for user in self.got), "a value closes while held"
                yield MOVED
                self.remove(each)
                yield MOVED

    def remove(self, value):
        self.table.remove(value)
        del self.got[value]

    def used_by(self, holder):
        return {each for value in self.got.get(holder, ()) for each in (value, *self.used_by(value))}


def test_generated_histories_obey_the_rules():
    opened_beside = 0
    for seed in SEEDS:
        try:
            opened_beside += Process(seed).run().opened_beside > 0
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    assert 0 < opened_beside < len(SEEDS) / 2


def _mark_only_itself(table, value):
    value.is_reset = True
    return [value]


def _yield_if_reset(table, value):
    return [value] if value.is_reset else []


def _newest(table, resource, loop):
    return next(reversed(table.values(resource)), None)


@pytest.mark.parametrize(
    ("method", "fault", "violation"),
    [
        ("unused", _yield_if_reset, "closes while held"),
        ("_mark_reset", _mark_only_itself, "given to somebody new|lasts for ever"),
        ("current", _newest, "given to somebody new"),
        ("still_replaced", lambda *_: [], "two values of a resource are open"),
        ("is_deadlocked", lambda *_: False, "lasts for ever"),
        ("_is_stuck", lambda *_: True, "counts as stuck"),
        ("_release_all", lambda *_: None, "lasts for ever"),
    ],
)
def test_the_generated_histories_notice_a_fault(monkeypatch, method, fault, violation):
    monkeypatch.setattr(ResourceTable, method, fault)

    with pytest.raises(AssertionError, match=violation):
        test_generated_histories_obey_the_rules()
