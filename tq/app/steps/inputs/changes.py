"""Notices what steps change in their inputs.

The rule: the public values in lists, dicts, sets and records are saved. A private attribute and a client are
left alone. Any other change, as to a data frame, makes a replay park.

Steps that run side by side share their copies, so each change is saved once: with the first step that ends
after it. An outer step has its own, because a replay that skips it also skips the steps inside it.
"""

import re
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import islice
from operator import is_
from typing import Any
from weakref import WeakValueDictionary

from tq.app.hints import warn_once
from tq.app.steps.inputs import edits, shapes
from tq.app.steps.inputs.checksums import checksum_of
from tq.app.steps.inputs.edits import Changes, Edit, Path
from tq.app.steps.inputs.lasting import Lasting
from tq.app.steps.inputs.shapes import DICT, LIST, OPAQUE, RECORD, SET, SIMPLE_TYPES, shape_of
from tq.app.steps.inputs.snapshots import Copy, Place, Snapshot, path_to
from tq.app.values.classes import ValueTypes
from tq.errors import TqError

KEPT_SNAPSHOTS_MAX = 4
"""How many snapshots of large inputs a run keeps between its steps."""
PROBLEM_CHARS_MAX = 160
DEPS = "ctx.deps"
WATCHED_DEPS: ContextVar[object] = ContextVar("tq_watched_deps", default=None)
_PLACE_IN_EDIT = re.compile(r"the change(\[\d+\])+")
_IMMUTABLE = (shapes.SCALAR, shapes.MEMBER, shapes.TUPLE, shapes.FROZENSET)


@contextmanager
def watching_deps(deps: object) -> Iterator[None]:
    """Let the steps in a block save their changes to an agent's dependencies, which are not compared."""
    outer = WATCHED_DEPS.get()
    WATCHED_DEPS.set(deps)
    try:
        yield
    finally:
        WATCHED_DEPS.set(outer)  # `reset` fails if the garbage collector closes the coroutine


class InputWatch:
    """Watches the inputs of one step while its function runs.

    unsteady: the inputs that a replay may see in another state, so that they must not be compared.
    was_alone: no branch ran beside the step when it began.
    """

    def __init__(self, snapshots: list[Snapshot], counted: set[tuple[int, Any]], *, was_alone: bool) -> None:
        self.was_alone = was_alone
        self.snapshots = snapshots
        self.unsteady: set[str] = set()
        self.checksums = [(each.name, data, checksum_of(data)) for each in snapshots for data in each.data]
        self._counted = counted
        self._numbers: dict[tuple[int, Any], object] = {}
        self.is_counting = False
        """Whether `on_pause` has told the step's own changes to numbers from those of other branches."""

    def holds(self, identity: int) -> bool:
        return any(identity in each.places for each in self.snapshots)

    def on_resume(self) -> None:
        """Note the numbers in the inputs, as an async step's function is about to run."""
        self.is_counting = True
        self._numbers = self._read_numbers()

    def on_pause(self) -> None:
        """Note which numbers the function has changed since `on_resume`."""
        self._counted.update(key for key, _ in self._read_numbers().items() - self._numbers.items())

    def _read_numbers(self) -> dict[tuple[int, Any], object]:
        small = [each for each in self.snapshots if not each.is_large]
        return {key: number for each in small for key, number in each.numbers().items()}


class ChangeTracker:
    """Detects the changes that one run's steps make to their inputs.

    The run's threads and asyncio tasks may share it. A *scope* is the step around a step, or None.
    """

    def __init__(self, lasting: Callable[[], Lasting]) -> None:
        self._lasting = lasting
        self._lock = threading.Lock()
        self._copies: dict[object, WeakValueDictionary[int, Copy]] = {}
        self._snapshots: dict[tuple[object, str, int], Snapshot] = {}
        """The snapshots that are in use or kept, by scope, name and the input's id."""
        self._kept: dict[tuple[object, str, int], None] = {}
        self._changed: dict[int, object] = {}
        """The containers that any step of the run has changed, by their ids."""
        self._with_clients: dict[int, object] = {}
        """The containers into which a step has put a client, which a replay's lack."""
        self._counted: set[tuple[int, Any]] = set()
        """The container id and key of each number that the function of an async step has changed."""

    def start(self, scope: object, roots: Mapping[str, Any], *, is_alone: bool) -> InputWatch:
        """Begin to watch a step's inputs, before its function."""
        with self._lock:
            mutable = {name: value for name, value in roots.items() if type(value) not in SIMPLE_TYPES}
            snapshots = [self._current(scope, name, value) for name, value in mutable.items()]
            for snapshot in snapshots:
                snapshot.users += 1
        return InputWatch(snapshots, self._counted, was_alone=is_alone)

    def _current(self, scope: object, name: str, root: object) -> Snapshot:
        """Return an input's snapshot, brought up to date but for the containers of running steps."""
        key = scope, name, id(root)
        if (copies := self._copies.get(scope)) is None:
            copies = self._copies[scope] = WeakValueDictionary()
        may_be_old = len(copies) > 0
        self._kept.pop(key, None)
        if (snapshot := self._snapshots.get(key)) is None:
            snapshot = Snapshot(name, root, copies, self._lasting().names, is_record=name == DEPS)
            self._snapshots[key] = snapshot
        if may_be_old and (old := snapshot.changed()):
            running = [each for each in self._in_scope(scope) if each.users]
            self._renew(
                scope, [copy for copy in old if not any(id(copy.value) in it.places for it in running)]
            )
        return snapshot

    def _in_scope(self, scope: object) -> list[Snapshot]:
        return [each for key, each in self._snapshots.items() if key[0] == scope]

    def _renew(self, scope: object, copies: Iterable[Copy]) -> None:
        if before := {copy: copy.children for copy in copies}:
            for copy in before:
                copy.renew()
            for snapshot in self._in_scope(scope):
                snapshot.on_renewed(before)

    def finish(
        self, scope: object, watch: InputWatch, types: ValueTypes, *, is_alone: bool
    ) -> Changes | None:
        """Return what a step has changed in its inputs, if anything. Call as soon as its function has ended.

        is_alone: no other branch is running.
        """
        is_shared = not (is_alone and watch.was_alone)
        with self._lock:
            found: dict[Copy, tuple[Snapshot, Place]] = {}
            for snapshot in watch.snapshots:
                for copy in snapshot.changed():
                    if copy not in found or found[copy][1].is_private:
                        found[copy] = snapshot, snapshot.places[id(copy.value)]
            changes = self._packed(watch, list(found.values()), types, is_shared=is_shared)
            self._changed.update({id(copy.value): copy.value for copy in found})
            for snapshot in watch.snapshots:
                places, clients = snapshot.places.keys(), self._with_clients.keys()
                has_client = not (clients.isdisjoint(places) and clients.isdisjoint(snapshot.objects.keys()))
                if has_client or (is_shared and not self._changed.keys().isdisjoint(places)):
                    watch.unsteady.add(snapshot.name)
                self._release(scope, snapshot)
            self._renew(scope, found)
        for name, data, before in watch.checksums:
            if before is not None and checksum_of(data) not in (before, None):
                changes = Changes((), name, f"tq cannot restore a {type(data).__name__}")
        watch.snapshots = []
        watch.checksums = []
        return changes

    def _release(self, scope: object, snapshot: Snapshot) -> None:
        snapshot.users -= 1
        key = scope, snapshot.name, id(snapshot.root)
        if not snapshot.users and snapshot.is_large:
            self._kept[key] = None
            if len(self._kept) > KEPT_SNAPSHOTS_MAX:
                del self._kept[oldest := next(iter(self._kept))], self._snapshots[oldest]
        elif not snapshot.users:
            del self._snapshots[key]

    def note_restored(self, scope: object, containers: list[Any]) -> None:
        """Renew the copies of containers that a replay has restored, so that no step saves that change."""
        with self._lock:
            self._changed.update({id(each): each for each in containers})
            copies: Mapping[int, Copy] = self._copies.get(scope, {})
            self._renew(scope, filter(None, map(copies.get, map(id, containers))))

    def _packed(
        self, watch: InputWatch, found: list[tuple[Snapshot, Place]], types: ValueTypes, *, is_shared: bool
    ) -> Changes | None:
        moved: dict[int, tuple[Place, object]] = {}
        pairs: list[tuple[Place, Edit]] = []
        for snapshot, place in found:
            if (edit := _public_edit_of(place)) is None:
                continue
            old = place.copy.contents
            for key, item in (
                old.items() if type(old) is dict else enumerate(old if type(old) is list else ())
            ):
                if shape_of(type(item)) not in _IMMUTABLE:
                    moved.setdefault(id(item), (place, key))
            if is_shared and type(old) is dict and edit.removed is not None:
                is_known = watch.is_counting and not snapshot.is_large
                numbers = [key for key, each in edit.added if edits.is_number(each)]
                own = [key for key in numbers if not is_known or (id(place.copy.value), key) in self._counted]
                edit = edit._replace(
                    counters=own, expected=[edits.checksum(old, key) for key, _ in edit.added]
                )
            pairs.append((place, edit._replace(is_shared=is_shared)))

        def path_of(value: object) -> Path | None:
            places = filter(None, (each.places.get(id(value)) for each in watch.snapshots))
            if place := next((each for each in places if not each.is_private), None):
                return path_to(place.parent, place.key)
            return path_to(*moved[id(value)]) if id(value) in moved else None

        packed = []
        shared = edits.find_shared([edit for _, edit in pairs], path_of)
        for place, edit in pairs:
            try:
                packed.append(edits.pack(edit, path_of, shared, types))
            except TqError as error:
                problem = _PLACE_IN_EDIT.sub("a new value", error.text)[:PROBLEM_CHARS_MAX]
                if (rest := _without_clients(place, edit)) is None:
                    return Changes((), edit.path[0], problem)
                self._with_clients[id(place.copy.value)] = place.copy.value
                try:
                    packed += [edits.pack(rest, path_of, shared, types)] if rest.added or rest.removed else []
                except TqError:
                    return Changes((), edit.path[0], problem)
        return Changes(packed, pairs[0][1].path[0]) if packed else None


def _public_edit_of(place: Place) -> Edit | None:
    """Return the change to a container, without its private attributes."""
    copy, path = place.copy, path_to(place.parent, place.key)
    old, now = copy.contents, shapes.contents_of(copy.value, copy.shape)
    if place.is_private:
        _warn_of_private(path)
        return None
    if copy.shape is SET:
        return Edit(path, SET, list(old - now), list(now - old))
    if copy.shape is LIST:
        return _edit_of_list(path, old, now)
    kept = [key for key in old if key in now]
    if copy.shape is DICT and kept != list(islice(now, len(kept))):  # their order has changed
        return Edit(path, DICT, None, [list(pair) for pair in now.items()], size=len(old))
    added = [[key, value] for key, value in now.items() if key not in old or old[key] is not value]
    removed = [key for key in old if key not in now]
    if copy.shape is RECORD:
        if any(shapes.is_private(key) and not _is_client(value) for key, value in added):
            _warn_of_private(path)
        added = [pair for pair in added if not shapes.is_private(pair[0])]
        removed = [key for key in removed if not shapes.is_private(key)]
    return Edit(path, copy.shape, removed, added) if added or removed else None


def _warn_of_private(path: Path) -> None:
    warn_once(
        f"a step has changed a private attribute in {path[0]!r}, which a replay does not restore; if later"
        " code needs the value, return it from the step"
    )


def _edit_of_list(path: Path, old: list[Any], now: list[Any]) -> Edit:
    start = [*map(is_, old, now), False].index(False)
    end = [*map(is_, reversed(old[start:]), reversed(now[start:])), False].index(False)
    return Edit(path, LIST, len(old) - end - start, now[start : len(now) - end], start, len(old))


def _is_client(value: Any) -> bool:
    """Whether an object is no value of any kind. A class that defines `==` is one of values."""
    cls: Any = type(value)
    if shape_of(cls) is not OPAQUE or shapes.is_data(cls) or cls.__eq__ is not object.__eq__:
        return False
    is_result = issubclass(cls, BaseException | Iterator) and not hasattr(cls, "fileno")
    return not (is_result or shapes.is_row(value) or shapes.is_plain_record(value))


def _without_clients(place: Place, edit: Edit) -> Edit | None:
    """Return an edit without the clients that it adds, or None if it adds none that a replay may lack.

    That is one under a key that had no value, or in a client's own collection.
    """
    copy, nothing = place.copy, edit._replace(added=[], removed=[])
    if type(copy.contents) is not dict:
        return nothing if place.is_in_client and all(map(_is_client, edit.added)) else None
    is_kept = [
        not (_is_client(value) and (copy.contents.get(key) is None or _is_client(copy.contents[key])))
        for key, value in edit.added
    ]
    if all(is_kept) or edit.removed is None:
        return None
    if shape_of(type(copy.value)) is OPAQUE and place.key != DEPS:  # it has become a client itself
        return nothing
    return edits.only(edit, [key for (key, _), each in zip(edit.added, is_kept, strict=True) if each])
