"""The values of resources and who holds them. It does no I/O, and has no clock, thread or lock.

The rules of a reset:

1. An attempt holds the values that it got until it ends, and a value those that its generator got. Holding a
   value includes all that this value holds.
2. Resetting a value resets the values that hold it. It is given to nobody new.
3. A value that was reset closes only once nothing holds it: as its last attempt ends, or at the next get.
4. Its replacement opens only then, because two copies of a model may not fit in memory. The exception is a
   value whose holders are all stuck, or may be.
"""

from collections.abc import Callable, Iterator
from enum import Enum, auto

from tq.app.resources.spec import ResourceSpec


class State(Enum):
    OPENING = auto()
    OPEN = auto()
    CLOSING = auto()
    CLOSED = auto()


class Holder:
    """Something that holds the values of resources: an attempt, or another resource's value.

    thread: the thread that must run for it to end, if there is one.
    awaited: the resources that it is waiting for.
    """

    def __init__(self, thread: int | None) -> None:
        self.thread = thread
        self.held: dict[ResourceSpec, Value] = {}
        self.awaited: list[ResourceSpec] = []

    @property
    def is_halted(self) -> bool:
        """Whether the holder may never release its values, for a reason that the table does not track."""
        return False


class Attempt(Holder):
    """One attempt of a task, as a holder of the resources' values that it has got.

    outer: the attempt that this one runs inside, as it can under `tq_app`. inner: how many run inside this.
    asked: the resources that it has asked for or reset, even if it got no value.
    given_up: the values that it has reset. It may still be using them, so it holds them until it asks again.
    """

    def __init__(self, thread: int | None, outer: Attempt | None) -> None:
        super().__init__(thread)
        self.outer = outer
        self.inner = 0
        self.asked: set[ResourceSpec] = set()
        self.given_up: list[Value] = []
        self.has_reset = False
        self.has_ended = False
        if outer is not None:
            outer.inner += 1


class Value(Holder):
    """One value of a resource, from the start of its opening to the end of its closing.

    loop: the event loop that it belongs to, or None for the process.
    replaced: the reset values that must close before it opens.
    """

    def __init__(self, resource: ResourceSpec, loop: object, thread: int | None) -> None:
        super().__init__(thread)
        self.resource = resource
        self.loop = loop
        self.state = State.OPENING
        self.is_reset = False
        self.is_replacement = False
        self.holders: set[Holder] = set()
        self.replaced: list[Value] = []

    @property
    def dependents(self) -> list[Value]:
        return [each for each in list(self.holders) if isinstance(each, Value)]


class ResourceTable:
    """Tracks which resource values are open in this process, and who holds them.

    Changes need a lock. Queries copy what they iterate over, and need none.

    opened: the values that have opened and not yet closed, in order of opening.
    unattributed: stands for the waiting threads that have no attempt. Any holder may be waiting for them.
    """

    def __init__(self, resource_blocking: Callable[[int | None], ResourceSpec | None]) -> None:
        """Create an empty table.

        resource_blocking: returns the resource that a thread is opening, closing or waiting for.
        """
        self.opened: list[Value] = []
        self.unattributed = Holder(None)
        self._resource_blocking = resource_blocking
        self._values: dict[ResourceSpec, list[Value]] = {}

    def values(self, resource: ResourceSpec) -> list[Value]:
        """Return a resource's values that have not closed.

        Apart from reset ones, there is one, or one for each loop.
        """
        return list(self._values.get(resource, ()))

    def current(self, resource: ResourceSpec, loop: object) -> Value | None:
        return next((each for each in self.values(resource) if each.loop is loop and not each.is_reset), None)

    def clear(self) -> None:
        self.opened = []
        self._values = {}

    # Opening and closing

    def add(self, value: Value) -> None:
        """Add a resource's new value. It may open once the reset values that it replaces have closed."""
        old = [each for each in self.values(value.resource) if each.is_reset and each.loop is value.loop]
        value.replaced = [*old, *(each for one in old for each in one.held.values() if each.is_reset)]
        value.is_replacement = bool(old)
        self._values.setdefault(value.resource, []).append(value)

    def still_replaced(self, value: Value) -> list[Value]:
        """Return the resource's reset values that must still close before its new `value` may open.

        Only the code that opens `value` calls this.
        """
        value.replaced = [each for each in value.replaced if each.state is not State.CLOSED]
        return value.replaced

    def mark_open(self, value: Value) -> None:
        value.state = State.OPEN
        self.opened.append(value)

    def mark_closing(self, value: Value) -> bool:
        """Mark a value as closing. Return False if it is not open, as when another thread is closing it."""
        if is_open := value.state is State.OPEN and value in self.opened:
            value.state = State.CLOSING
        return is_open

    def remove(self, value: Value) -> None:
        """Record that a value has closed, or has failed to open."""
        value.state = State.CLOSED
        self._release_all(value)
        self.opened = [each for each in self.opened if each is not value]
        if others := [each for each in self.values(value.resource) if each is not value]:
            self._values[value.resource] = others
        else:
            self._values.pop(value.resource, None)

    def unused(self, value: Value) -> Iterator[Value]:
        """Yield a reset value and those that depend on it, if nothing holds them any more.

        Close each before taking the next.
        """
        for each in value.dependents:
            yield from self.unused(each)
        if value.is_reset and value.state is not State.OPENING and not value.holders:
            yield value

    # Holding

    def take(self, resource: ResourceSpec, loop: object, holder: Holder | None) -> Value | None:
        """Return the resource's open value for a holder: the one that it has, or else the current one, if
        open.
        """
        if isinstance(holder, Attempt):
            holder.asked.add(resource)
            if holder.given_up:
                self._release_given_up(holder, resource)
        value = None if holder is None else holder.held.get(resource)
        if value is not None and value.state is State.OPEN and value.loop is loop:
            return value
        value = self.current(resource, loop)
        if value is None or value.state is not State.OPEN:
            return None
        if holder is not None:
            self._hold(holder, value)
        return value

    def reset(self, resource: ResourceSpec, holder: Holder | None) -> tuple[list[Value], list[Value]]:
        """Mark a resource's values as reset: the holder's own or, if it has not asked for one, the open ones.

        Return those, and all the values that are reset now and were not before, dependents first.
        """
        attempt = holder if isinstance(holder, Attempt) else None
        if holder is not None and resource in holder.held:
            values = [holder.held[resource]]
        elif attempt is not None and resource in attempt.asked:
            values = []
        else:
            values = [
                each for each in self.values(resource) if each.state is State.OPEN and not each.is_reset
            ]
        for value in values:
            if attempt is not None and value.thread in (None, attempt.thread):
                self._hold(attempt, value)
                attempt.given_up.append(value)
            elif holder is not None:
                self._release(holder, value)
        if attempt is not None:
            attempt.asked.add(resource)
            attempt.has_reset = True
        return values, [each for value in values for each in self._mark_reset(value)]

    def end(self, attempt: Attempt) -> list[Value]:
        """End an attempt's hold on its values. Return those that were reset, dependents first."""
        attempt.has_ended = True
        if attempt.outer is not None:
            attempt.outer.inner -= 1
        reset = [each for each in reversed(attempt.held.values()) if each.is_reset]
        self._release_all(attempt)
        return reset

    def _mark_reset(self, value: Value) -> list[Value]:
        if value.is_reset:
            return []
        value.is_reset = True
        return [*(each for dependent in value.dependents for each in self._mark_reset(dependent)), value]

    def _hold(self, holder: Holder, value: Value) -> None:
        for each in (*value.held.values(), value):
            if holder.held.setdefault(each.resource, each) is each:
                each.holders.add(holder)

    def _release(self, holder: Holder, value: Value) -> None:
        if holder.held.get(value.resource) is value:
            value.holders.discard(holder)
            del holder.held[value.resource]

    def _release_all(self, holder: Holder) -> None:
        for value in holder.held.values():
            value.holders.discard(holder)
        holder.held = {}

    def _release_given_up(self, attempt: Attempt, resource: ResourceSpec) -> None:
        """Release the old values that would keep an attempt waiting for a resource that it has itself
        reset.
        """
        related = {
            each for value in attempt.given_up for each in (value, *value.holders, *value.held.values())
        }
        old = {each for each in attempt.held.values() if each.is_reset and each in related}
        if attempt.held.get(resource) in old:
            attempt.given_up.clear()
            used = {each for each in attempt.held.values() if each.resource in attempt.asked} - old
            kept = {each for value in used for each in (value, *value.held.values())} - old
            for each in set(attempt.held.values()) - kept:
                self._release(attempt, each)

    # Waits that may never end

    def cycle(self, resource: ResourceSpec, holder: Holder | None) -> tuple[Value, ...]:
        """Return the values being opened through which a resource waits for `holder`, which is a deadlock, if
        any.
        """
        return next((path for path in self._openings_behind(resource) if path[-1] is holder), ())

    def is_deadlocked(self, value: Value) -> bool:
        """Whether a new value may wait for ever for the reset values that it replaces to close."""
        paths = (path for each in list(self.unattributed.awaited) for path in self._openings_behind(each))
        return any(value in path for path in paths) or all(map(self._is_stuck, value.replaced))

    def held_up_by_thread(self, resource: ResourceSpec, attempt: Attempt) -> Value | None:
        """Return a reset value that delays this resource, and that another holder on the same thread has."""
        for path in self._openings_behind(resource):
            for value in path[-1].replaced:
                for each in list(value.holders):
                    is_outer = isinstance(each, Attempt) and each.inner > 0
                    if each.thread == attempt.thread and each is not attempt and not is_outer:
                        return value
        return None

    def _is_stuck(self, holder: Holder) -> bool:
        """Whether a holder waits for the holders of a reset value, who may in turn be waiting for it."""
        if isinstance(holder, Value) and (holders := list(holder.holders)):
            return all(map(self._is_stuck, holders))
        if holder.is_halted or (isinstance(holder, Attempt) and holder.inner > 0):
            return True
        awaited = [*holder.awaited, *filter(None, [self._resource_blocking(holder.thread)])]
        return any(path[-1].replaced for each in awaited for path in self._openings_behind(each))

    def _openings_behind(
        self, resource: ResourceSpec, path: tuple[Value, ...] = ()
    ) -> Iterator[tuple[Value, ...]]:
        """Yield each chain of resources that are being opened and wait for one another, starting at this
        one.
        """
        for value in self.values(resource):
            if value.state is State.OPENING and value not in path:
                yield (*path, value)
                for each in list(value.awaited):
                    yield from self._openings_behind(each, (*path, value))
