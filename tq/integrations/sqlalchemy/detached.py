"""Saves the changes to objects that a step has detached from a scoped session, as if it had not.

A step closes its session, so that it returns its connection and leaves no stale object.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from sqlalchemy import event, inspect
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import set_committed_value

from tq import current, in_task
from tq.integrations.once import misuse

_KEY = "tq_detached"


class Change(NamedTuple):
    target: object
    name: str
    value: object


class DetachedObjects:
    """The objects that the steps of one attempt have detached from one session."""

    def __init__(self) -> None:
        self._attempt = _attempt()
        self._objects: WeakValueDictionary[int, object] = WeakValueDictionary()
        self._kept: dict[int, object] = {}
        """The changed objects, kept as a session would keep them.

        Outside a task, nothing would release them.
        """
        self.is_in_step = False

    @classmethod
    def of(cls, session: Session) -> DetachedObjects:
        if (found := session.info.get(_KEY)) is None:
            found = session.info[_KEY] = cls()
            found._follow(session)
        return found

    def add(self, objects: Iterable[object]) -> None:
        self._forget_other_attempts()
        for each in objects:
            self._objects[id(each)] = each
            if self._attempt is not None:
                self._kept[id(each)] = each

    def save(self, session: Session) -> list[Change]:
        """Move the changes of the detached objects into the session, and return those changes."""
        self._yield_to_copies(session)
        saved = []
        for each, changes in self._changed():
            state: Any = inspect(each)
            saved += changes
            if (copy := session.identity_map.get(state.key)) is None:
                session.add(each)
                continue
            for _, name, value in changes:
                if name in state.mapper.relationships:
                    raise misuse(
                        f"{type(each).__name__}.{name} was changed on an object that once.step has detached,"
                        " and its row was loaded again; change the new object instead"
                    )
                setattr(copy, name, value)
                set_committed_value(each, name, value)
        return saved

    def _follow(self, session: Session) -> None:
        event.listen(session, "before_commit", self.save)
        event.listen(session, "before_flush", lambda session, *_: self._yield_to_copies(session))
        # SQLAlchemy has no event for these two while no transaction is open.
        vars(session)["rollback"] = partial(self._discarding, session.rollback, only_changed=True)
        vars(session)["close"] = partial(self._discarding, session.close, only_changed=False)

    def _discarding(self, end: Callable[[], None], *, only_changed: bool) -> None:
        if not self.is_in_step:
            for key in [id(each) for each, _ in self._changed()] if only_changed else list(self._objects):
                self._objects.pop(key, None)
                self._kept.pop(key, None)
        end()

    def _yield_to_copies(self, session: Session) -> None:
        """Drop each change that the row's object in the session has too, as it does after `merge`."""
        for each, changes in self._changed():
            state: Any = inspect(each)
            if (copy := session.identity_map.get(state.key)) is not None:
                own = {change.name for change in _changes_of(copy)}
                for change in changes:
                    if change.name in own:
                        set_committed_value(*change)

    def _changed(self) -> Iterator[tuple[object, list[Change]]]:
        self._forget_other_attempts()
        for each in list(self._objects.values()):
            state: Any = inspect(each)
            if state.detached and state.modified and (changes := _changes_of(each)):
                yield each, changes

    def _forget_other_attempts(self) -> None:
        if (attempt := _attempt()) != self._attempt:
            self._attempt = attempt
            self._objects.clear()
            self._kept.clear()


def _attempt() -> tuple[str, int] | None:
    return (current().task_id, current().token) if in_task() else None


def _changes_of(instance: object) -> list[Change]:
    state: Any = inspect(instance)
    return [
        Change(instance, each.key, state.dict.get(each.key))
        for each in state.attrs
        if each.history.has_changes()
    ]
