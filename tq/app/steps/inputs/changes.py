"""Notices what steps change in their inputs, by comparing each container with a shallow copy.

Steps that run side by side share those copies, so each change is saved once: with the first step that ends
after it. An outer step has its own, because a replay that skips it also skips the steps inside it.

A long collection has a checksum instead of a copy. Every step takes it, although that can cost more than the
step's save, because any turn of a loop may be the first to change an item.
"""

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import compress, islice
from operator import is_
from typing import Any

from tq.app.steps.inputs import edits, shapes
from tq.app.steps.inputs.checksums import checksum_of
from tq.app.steps.inputs.edits import Changes, Edit, Path
from tq.app.steps.inputs.lasting import Lasting
from tq.app.steps.inputs.shapes import DICT, LIST, MUTABLE, RECORD, SET, SIMPLE_TYPES, TUPLE, shape_of
from tq.app.values.classes import ValueTypes
from tq.errors import TqError

ITEMS_MAX = 5_000
"""The most items that a step's input can have and still be copied to detect changes.

Of a longer collection, only the length, the ends and a checksum are compared.
"""
CONTAINERS_MAX = 500
"""The most containers in one input of a step that are copied to detect changes.

Beyond that, a collection has a checksum, and any change saves all of it.
"""
END_ITEMS = 2
FEW_ITEMS = 10
"""How many nested containers a collection can hold and still always have each one watched for changes."""
DEPTH_MAX = 32
PROBLEM_CHARS_MAX = 160
DEPS = "ctx.deps"
WATCHED_DEPS: ContextVar[object] = ContextVar("tq_watched_deps", default=None)
_WALKED = frozenset({*MUTABLE, TUPLE})


@contextmanager
def watching_deps(deps: object) -> Iterator[None]:
    """Let the steps in a block save their changes to an agent's dependencies, which are not compared."""
    outer = WATCHED_DEPS.get()
    WATCHED_DEPS.set(deps)
    try:
        yield
    finally:
        WATCHED_DEPS.set(outer)  # `reset` fails if the garbage collector closes the coroutine


class _Copy:
    """A snapshot of a container in a step's inputs, taken when a step last began or ended.

    contents: a shallow copy or, if `is_long`, a dict of the items at its ends.
    children: the watched containers in it, by key. is_partial: it has others.
    checksum: covers its first `size` items with all that is inside them, if it is partial.
    is_client: its own attributes are not watched. is_optional: see `Edit`.
    """

    __slots__ = (
        *("checksum", "children", "contents", "holders", "is_client", "is_long", "is_optional", "is_partial"),
        *("shape", "size", "value"),
    )

    def __init__(self, value: Any, shape: str, *, is_optional: bool) -> None:
        self.value = value
        self.shape = shape
        self.is_optional = is_optional
        self.is_client = False
        self.holders: set[InputWatch] = set()
        self.children: list[tuple[Any, Any]] = []
        self.renew()

    def renew(self) -> None:
        value, shape = self.value, self.shape
        self.size = len(value) if shape in (LIST, DICT, SET, TUPLE) else 0
        self.checksum: int | None = None
        self.is_long = self.is_partial = self.size > ITEMS_MAX
        self.contents: Any = _ends(value, shape) if self.is_long else shapes.contents_of(value, shape)

    def containers(self) -> list[tuple[Any, Any]]:
        contents = self.contents
        is_dict = type(contents) is dict
        if self.shape is SET or SIMPLE_TYPES.issuperset(
            map(type, contents.values() if is_dict else contents)
        ):
            return []
        pairs = contents.items() if is_dict else enumerate(contents)
        return [pair for pair in pairs if shape_of(type(pair[1])) in _WALKED]

    def compute_checksum(self) -> int:
        if not self.is_long:
            return checksum_of(self.contents)
        items = self.value
        if type(items) not in (list, dict, set):
            items = shapes.contents_of(items, self.shape)
        if len(items) > self.size:  # the new items are saved by themselves
            items = type(items)(islice(items.items() if self.shape is DICT else items, self.size))
        return checksum_of(items)

    def is_running(self) -> bool:
        return any(each.is_running for each in self.holders)


def _ends(value: Any, shape: str) -> dict[Any, Any]:
    if shape is DICT:
        last = list(islice(reversed(value.items()), END_ITEMS))
        return dict([*islice(value.items(), END_ITEMS), *reversed(last)])
    indexes = () if shape is SET else (*range(END_ITEMS), *range(len(value) - END_ITEMS, len(value)))
    return {at: value[at] for at in indexes}


class InputWatch:
    """Watches the inputs of one step while its function runs.

    unsteady: the inputs that other branches may change, so that a replay may see them in another state.
    was_alone: no branch ran beside the step when it began.
    """

    def __init__(self, roots: Mapping[str, Any], copies: dict[int, _Copy], *, was_alone: bool) -> None:
        self.was_alone = was_alone
        self.roots = roots
        self.copies = copies
        self.is_running = True
        self.unsteady: set[str] = set()


class ChangeTracker:
    """Detects the changes that one run's steps make to their inputs.

    The run's threads and asyncio tasks may share it.
    """

    def __init__(self, lasting: Callable[[], Lasting]) -> None:
        self._lasting = lasting
        self._lock = threading.Lock()
        self._copies: dict[object, dict[int, _Copy]] = {}
        """The copies of watched containers, by enclosing step and then by the container's id."""
        self._running: dict[object, int] = {}
        self._changed: dict[int, object] = {}
        """The containers that any step of the run has changed, by their ids."""

    def start(self, scope: object, roots: Mapping[str, Any], *, is_alone: bool) -> InputWatch:
        """Begin to watch a step's inputs, before its function. scope: the step around it."""
        with self._lock:
            watch = InputWatch(roots, self._copies.setdefault(scope, {}), was_alone=is_alone)
            self._running[scope] = self._running.get(scope, 0) + 1
            for name, value in roots.items():
                copier = _Copier(watch.copies, {watch}, self._lasting().names)
                copier.add_root(value, is_deps=name == DEPS)
                if copier.has_met_other:
                    watch.unsteady.add(name)
        return watch

    def finish(
        self, scope: object, watch: InputWatch, types: ValueTypes, *, is_alone: bool
    ) -> Changes | None:
        """Return what a step has changed in its inputs, if anything. Call as soon as its function has ended.

        is_alone: no other branch is running.
        """
        is_alone &= watch.was_alone
        with self._lock:
            watch.is_running = False
            self._running[scope] -= 1
            finder = _Finder(watch, is_shared=not is_alone)
            for name, value in watch.roots.items():
                if not self._changed.keys().isdisjoint(finder.add_root(name, value)) and not is_alone:
                    watch.unsteady.add(name)
            for copy, edit in finder.found:
                self._changed[id(copy.value)] = copy.value
                if not is_alone:
                    watch.unsteady.add(edit.path[0])
            if self._running[scope]:
                self._renew(watch.copies, [copy.value for copy, _ in finder.found])
            else:
                del self._running[scope], self._copies[scope]
            watch.roots = {}
            watch.copies = {}
        return _packed([edit for _, edit in finder.found], finder.paths, types)

    def note_restored(self, scope: object, containers: list[Any]) -> None:
        """Update the snapshots of containers that a replay has restored, so that no step saves that as a
        change.
        """
        with self._lock:
            self._changed.update({id(each): each for each in containers})
            self._renew(self._copies.get(scope, {}), containers)

    def _renew(self, copies: dict[int, _Copy], containers: list[Any]) -> None:
        for copy in filter(None, map(copies.get, map(id, containers))):
            copier = _Copier(copies, copy.holders, self._lasting().names)
            copy.renew()
            copier.add_children(copy, 0)


class _Copier:
    """Takes the snapshots by which a step's changes to one input are detected.

    Containers that a running step already has a snapshot of are skipped.
    """

    def __init__(
        self, copies: dict[int, _Copy], holders: set[InputWatch], lasting: Mapping[int, str]
    ) -> None:
        self.has_met_other = False
        self._copies = copies
        self._holders = holders
        self._lasting = lasting
        self._seen: set[int] = set()
        self._room = CONTAINERS_MAX
        self._is_cut = False

    def add_root(self, value: Any, *, is_deps: bool) -> None:
        shape = shape_of(type(value))
        is_plain_deps = is_deps and shape is shapes.OPAQUE
        self._add(value, RECORD if is_plain_deps else shape, 0, is_optional=is_plain_deps, is_deps=is_deps)
        if self._is_cut:  # any change then saves all of it
            root = self._copies[id(value)]
            held = root.contents.get("") if shape is shapes.CELL else value
            self._copies.get(id(held), root).is_partial = True

    def _add(self, value: Any, shape: str, depth: int, *, is_optional: bool, is_deps: bool = False) -> None:
        if shape not in _WALKED or id(value) in self._seen or id(value) in self._lasting:
            return
        self._seen.add(id(value))
        copy = self._copies.get(id(value))
        if copy is not None and copy.is_running():
            self.has_met_other |= copy.holders != self._holders
        else:
            copy = self._copies[id(value)] = _Copy(value, shape, is_optional=is_optional)
            copy.is_client = shape is RECORD and not is_deps and shapes.is_client(copy.contents)
        copy.holders |= self._holders
        self.add_children(copy, depth)

    def add_children(self, copy: _Copy, depth: int) -> None:
        children = copy.containers()
        is_record = copy.shape is RECORD
        if copy.is_client:
            children = [pair for pair in children if not pair[0].startswith("_")]
        if children and (self._room < -CONTAINERS_MAX or depth == DEPTH_MAX):
            children = []
            self._is_cut = copy.is_partial = True
        elif len(children) > max(self._room, FEW_ITEMS) and not is_record:
            children = children[:END_ITEMS] + children[-END_ITEMS:]
            copy.is_partial = True
        if copy.is_partial and copy.checksum is None:
            copy.checksum = copy.compute_checksum()
        self._room -= len(children)
        copy.children = children
        for key, child in children:
            is_optional = copy.is_optional or copy.is_client or (is_record and key.startswith("_"))
            self._add(child, shape_of(type(child)), depth + 1, is_optional=is_optional)


class _Finder:
    """Finds what a step has changed, by comparing its inputs with their snapshots.

    paths: by id, those of the objects that an edit can refer to, instead of holding a copy.
    """

    def __init__(self, watch: InputWatch, *, is_shared: bool) -> None:
        self.found: list[tuple[_Copy, Edit]] = []
        self.paths: dict[int, Path] = {}
        self._copies = watch.copies
        self._is_shared = is_shared
        self._seen: set[int] = set()
        self._compared: dict[int, bool] = {}
        self._forgotten: set[int] = set()

    def add_root(self, name: str, value: object) -> set[int]:
        """Compare one input with its snapshot, and return the ids of its containers."""
        self._seen = set()
        self._visit((name,), value)
        return self._seen

    def _visit(self, path: Path, value: object) -> bool:
        """Return whether a container, or one inside it, has changed."""
        copy = self._copies.get(id(value))
        if copy is None or id(value) in self._seen:
            return self._compared.get(id(value), False)
        self._seen.add(id(value))
        self.paths.setdefault(id(value), path)
        has_changed = False
        for key, child in copy.children:
            has_changed |= self._visit(_inside(path, copy, key), child)
        if id(value) not in self._compared:
            if copy.checksum is not None:
                has_changed |= copy.checksum != copy.compute_checksum()
            has_changed |= self._compare(path, copy, is_whole=has_changed and copy.is_partial)
            self._compared[id(value)] = has_changed
        return self._compared[id(value)]

    def _forget_partial(self, copy: _Copy, depth_left: int) -> bool:
        """Keep edits from referring to nested containers that are only partly watched, and so may have
        changed.

        Returns whether this container is or holds such a one.
        """
        may_hide = copy.is_partial
        for _, child in copy.children if depth_left and id(copy) not in self._forgotten else ():
            self._forgotten.add(id(copy))
            if id(child) in self._copies and self._forget_partial(self._copies[id(child)], depth_left - 1):
                self.paths.pop(id(child), None)
                may_hide = True
        return may_hide

    def _compare(self, path: Path, copy: _Copy, *, is_whole: bool) -> bool:
        if copy.is_client or (copy.shape is TUPLE and not is_whole):
            return False
        if copy.shape is RECORD and _has_connected(copy):
            return False
        if is_whole:
            self._forget_partial(copy, DEPTH_MAX)
            edit: Edit | None = _whole(path, copy)
        else:
            edit = _edit_of_long(path, copy) if copy.is_long else _edit_of(path, copy)
        if edit is None:
            return False
        if not (is_whole or copy.is_long or copy.shape is SET):
            old = copy.contents
            for key, item in old.items() if type(old) is dict else enumerate(old):
                if shape_of(type(item)) not in (shapes.SCALAR, shapes.MEMBER, TUPLE, shapes.FROZENSET):
                    self.paths.setdefault(id(item), _inside(path, copy, key))
            if self._is_shared and type(old) is dict and edit.removed is not None:
                edit = edit._replace(expected=[edits.checksum(old, key) for key, _ in edit.added])
        self.found.append((copy, edit._replace(is_shared=self._is_shared, is_optional=copy.is_optional)))
        return True


def _has_connected(copy: _Copy) -> bool:
    """Whether an object in a step's inputs has opened a connection, in an attribute that was None.

    It then counts as a client, whose attributes are not watched.
    """
    now = shapes.attributes_of(copy.value)
    changed = {name: each for name, each in now.items() if copy.contents.get(name) is not each}
    return all(
        copy.contents.get(name) is None and hasattr(each, "close") for name, each in changed.items()
    ) and shapes.is_client(changed)


def _inside(path: Path, copy: _Copy, key: object) -> Path:
    return path if copy.shape is shapes.CELL else (*path, key)


def _whole(path: Path, copy: _Copy) -> Edit:
    now = shapes.contents_of(copy.value, copy.shape)
    removed = [name for name in copy.contents if name not in now] if copy.shape is RECORD else None
    added = [list(pair) for pair in now.items()] if type(now) is dict else list(now)
    return Edit(path, copy.shape, removed, added, size=copy.size)


def _edit_of(path: Path, copy: _Copy) -> Edit | None:
    old, now = copy.contents, shapes.contents_of(copy.value, copy.shape)
    if copy.shape is SET:
        return None if old == now else Edit(path, SET, list(old - now), list(now - old))
    if copy.shape is LIST:
        return _edit_of_list(path, old, now)
    if len(old) == len(now) and all(map(is_, old.values(), now.values())) and all(map(is_, old, now)):
        return None
    kept = [key for key in old if key in now]
    if copy.shape is DICT and kept != list(islice(now, len(kept))):  # their order has changed
        return _whole(path, copy)
    added = [[key, value] for key, value in now.items() if key not in old or old[key] is not value]
    removed = [key for key in old if key not in now]
    return Edit(path, copy.shape, removed, added) if added or removed else None


def _edit_of_list(path: Path, old: list[Any], now: list[Any]) -> Edit | None:
    if all(map(is_, old, now)):
        start = min(len(old), len(now))
        return (
            None if len(old) == len(now) else Edit(path, LIST, len(old) - start, now[start:], start, len(old))
        )
    start = list(map(is_, old, now)).index(False)
    end = [*map(is_, reversed(old[start:]), reversed(now[start:])), False].index(False)
    return Edit(path, LIST, len(old) - end - start, now[start : len(now) - end], start, len(old))


def _edit_of_long(path: Path, copy: _Copy) -> Edit | None:
    value, shape, grown = copy.value, copy.shape, len(copy.value) - copy.size
    if grown < 0 or (shape is SET and grown):
        return _whole(path, copy)
    is_dict = shape is DICT
    if not all((not is_dict or key in value) and value[key] is each for key, each in copy.contents.items()):
        return _whole(path, copy)
    if not grown:
        return None
    if not is_dict:
        return Edit(path, LIST, 0, list(islice(reversed(value), grown))[::-1], copy.size, copy.size)
    *added, last = islice(reversed(value.items()), grown + 1)
    if last[0] != next(reversed(copy.contents)):
        return _whole(path, copy)
    return Edit(path, DICT, [], [list(pair) for pair in reversed(added)])


def _packed(found: list[Edit], paths: Mapping[int, Path], types: ValueTypes) -> Changes | None:
    packed = []
    shared = edits.find_shared(found, paths)
    for edit in found:
        try:
            packed.append(_pack_public_part(edit, paths, shared, types))
        except TqError as error:
            if not edit.is_optional:
                return Changes((), edit.path[0], error.text[:PROBLEM_CHARS_MAX])
    return Changes(packed, found[0].path[0]) if packed else None


def _pack_public_part(
    edit: Edit, paths: Mapping[int, Path], shared: Mapping[int, int], types: ValueTypes
) -> bytes:
    """Serialize an edit, if necessary without a record's private attributes, such as a connection."""
    if edit.shape is TUPLE:
        raise TqError("it is inside a long tuple")
    try:
        return edits.pack(edit, paths, shared, types)
    except TqError:
        if edit.shape is not RECORD:
            raise
    is_public = [not name.startswith("_") for name, _ in edit.added]
    added, expected = (list(compress(each, is_public)) for each in (edit.added, edit.expected))
    return edits.pack(edit._replace(added=added, expected=expected), paths, shared, types)
