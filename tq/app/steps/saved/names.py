"""Gives each operation its key, and finds the key under which other code has saved it."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from hashlib import blake2b
from itertools import count

from tq.app.control import mark_final
from tq.app.steps.keys import OTHER_KIND, Key, new_key, refusal
from tq.app.steps.saved.fingerprints import DECLARED, StepFingerprint
from tq.errors import BadRequest
from tq.messages.workflows import CALL, SIGNAL, STEP, WAITING, SaveStep, Step, StepRef
from tq.model.ids import ID_BYTES
from tq.model.limits import STEPS_MAX
from tq.model.task import NAME_CHARS_MAX
from tq.protocol.validate import check_request

SHORTENED_CHARS = 120
"""The length to which a long name is cut, which leaves room for those of the steps inside it."""
_HASH_BYTES = 8
_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
"""Matches the control characters that the broker refuses in a step's name.

It accepts other unprintable characters, and saved steps have them.
"""


class Names:
    """Numbers the operations of one run, and finds them in the history. Its branches may share it.

    An *alternative key* is a key that the same operation has in other code. This code knows the alternatives
    that it declares with `ctx.renamed`, and a saved step lists those that its own code declared.

    moved_from: the scopes of the saved steps that this run need not reach, because steps have moved.
    """

    def __init__(self, saved: Mapping[Key, Step], reached: Mapping[Key, None]) -> None:
        """Keep references to the run's saved and reached steps, which are filled in later."""
        self.moved_from: set[str] = set()
        self._saved = saved
        self._reached = reached
        self._uses: dict[tuple[int, str], Iterator[int]] = {}
        self._earlier_names: dict[str, dict[str, None]] = {}
        self._alternative_keys: dict[Key, list[Key]] = {}
        self._declared: set[Key] = set()
        self._aliases: dict[Key, Key] = {}
        """Maps each other name that a saved step lists, from `ctx.renamed`, to the step's saved key."""
        self._alias_scopes: set[str] = set()
        self._found: dict[Key, Key] = {}
        self._taken: set[Key] = set()

    def rename(self, old: str, new: str, scope: str) -> None:
        """Declare that a step was saved under an earlier name.

        scope: that of the step in which it is declared. A path may begin there.
        """
        if not all(isinstance(name, str) and 0 < len(name) <= NAME_CHARS_MAX for name in (old, new)):
            problem = f"renamed({old!r:.80}, to={new!r:.80}): a name has 1 to {NAME_CHARS_MAX} characters"
            raise mark_final(BadRequest(problem))
        old, new = _escaped(old), _escaped(new)
        self._earlier_names.setdefault(new, {})[old] = None
        if scope and "/" in new:
            self._earlier_names.setdefault(scope + new, {})[scope + old] = None

    def earlier(self, name: str) -> list[str]:
        """Return a step's earlier names from `ctx.renamed`, following chains of renames, newest first."""
        names = list(self._earlier_names.get(name, ()))
        for each in names:
            names += [old for old in self._earlier_names.get(each, ()) if old not in names and old != name]
        return names

    def present_names(self, names: Collection[str]) -> dict[str, str]:
        """Map each of these names to itself, and each of their earlier names to the present one."""
        own = {name: name for name in names}
        if not self._earlier_names:
            return own
        return {old: name for name in names for old in self.earlier(name)} | own

    def add_aliases(self, key: Key, fingerprint: StepFingerprint) -> None:
        """Index the other names that a saved step's fingerprint lists, so that it can be found by them."""
        is_convertible = fingerprint.flags & DECLARED and self._is_convertible(key)
        for name, occurrence in fingerprint.aliases:
            self._alias_scopes.update(scopes_of(name))
            for kind in (key.kind, OTHER_KIND[key.kind]) if is_convertible else (key.kind,):
                self._aliases.setdefault(Key(kind, name, occurrence), key)

    def number(self, kind: int, name: str, outer: Key | None = None) -> Key:
        """Return the key for the next use of a step's name.

        Raises BadRequest if the name is invalid, before the step has any effect.
        """
        if not isinstance(name, str):
            raise mark_final(BadRequest(f"the first argument is the step's name, not {name!r:.80}"))
        is_printable = name.isprintable()
        if not is_printable and kind != SIGNAL:  # a signal keeps the name that its sender uses
            name = _escaped(name)
        full_name = name if outer is None else outer.scope + name
        if len(full_name) > NAME_CHARS_MAX and kind != SIGNAL:
            full_name = _shortened(full_name.removesuffix(name), name)
        key = self._next_key(kind, full_name)
        # The full check is slow, so plainly valid keys skip it.
        if not (0 < len(full_name) <= NAME_CHARS_MAX and is_printable and key.occurrence <= STEPS_MAX):
            try:
                check_request(SaveStep(StepRef(bytes(ID_BYTES), 0, full_name, key.occurrence)))
            except BadRequest as error:
                raise refusal(key, error) from None
        if self._earlier_names or self._found:
            self._add_alternative_keys(key, name, outer)
        return key

    def _next_key(self, kind: int, name: str) -> Key:
        # `setdefault` and `next` are atomic, so threads need no lock.
        uses = self._uses.get((kind, name)) or self._uses.setdefault((kind, name), count(1))
        while (key := new_key((kind, name, next(uses)))) in self._taken:
            pass
        return key

    def assume(self, key: Key, saved: Key) -> None:
        """Treat `key` as a rename of the step `saved`, so that a replay check can continue past it."""
        self._alternative_keys[key] = [key, saved]

    def take(self, keys: Iterable[Key]) -> None:
        """Mark keys as used, because they are other names of a step that this run has passed."""
        self._taken.update(keys)

    def _add_alternative_keys(self, key: Key, name: str, outer: Key | None) -> None:
        """Record the keys that a step had under earlier names.

        A renamed step counts as a use of its earlier name, which other steps may still have.
        """
        scopes = [""] if outer is None else [each.scope for each in self.alternative_keys(outer)]
        path = "" if outer is None else f"{outer.name}/{name}"
        alternatives = [key, *(key._replace(name=scope + name) for scope in scopes[1:])]
        for old in self.earlier(name):
            occurrence = (
                key.occurrence if old == name else self._next_key(key.kind, scopes[0] + old).occurrence
            )
            alternatives += [Key(key.kind, scope + old, occurrence) for scope in scopes]
            head, _, own = (scopes[0] + old).rpartition("/")
            if "/" in old and occurrence > 1:  # in a loop, it may have been in the nth use of its outer step
                alternatives.append(Key(key.kind, f"{head}#{occurrence}/{own}", 1))
        alternatives += [self._next_key(key.kind, old) for old in self.earlier(path) if old != key.name]
        self._alternative_keys[key] = list(dict.fromkeys(alternatives))
        if name in self._earlier_names or path in self._earlier_names:
            self._declared.add(key)

    @property
    def is_used(self) -> bool:
        """Whether the run has begun any operation."""
        return bool(self._uses)

    def original(self, key: Key) -> Key:
        """Return the key that a step had before all the renames that this code declares."""
        return self._alternative_keys.get(key, (key,))[-1]

    @property
    def has_alternative_keys(self) -> bool:
        return bool(self._alternative_keys or self._aliases)

    def is_declared(self, key: Key) -> bool:
        return key in self._declared

    def is_redeclared(self, key: Key) -> bool:
        """Whether `ctx.renamed` gave the step's name twice, to declare a new function, kind or arguments."""
        own = key.name.rpartition("/")[2]
        return key in self._declared and (key.name in self.earlier(key.name) or own in self.earlier(own))

    def alternative_keys(self, key: Key) -> list[Key]:
        """Return the key, and any others that it has or is saved under."""
        if not (self._alternative_keys or self._aliases):
            return [key]
        own, stored = self._alternative_keys.get(key) or [key], self.stored(key)
        return own if stored in own else [*own, stored]

    def stored(self, key: Key) -> Key:
        """Return the key under which a step is saved, or the key itself if it is not."""
        if not (self._alternative_keys or self._aliases) or key in self._saved:
            return key
        if (found := self._found.get(key)) is None and (found := self._find(key)) is not None:
            self._found[key] = found
            self.moved_from.update(scopes_of(found.name))
        return found or key

    def _find(self, key: Key) -> Key | None:
        alternatives = self._alternative_keys.get(key) or [key]
        if found := next((each for each in alternatives if each in self._saved), None):
            return found
        others = [self._aliases[each] for each in alternatives if each in self._aliases]
        if key in self._declared and key.kind in OTHER_KIND:
            converted = (each._replace(kind=OTHER_KIND[key.kind]) for each in alternatives)
            others += [each for each in converted if each in self._saved and self._is_convertible(each)]
        return next((each for each in others if each not in self._reached), None)

    def _is_convertible(self, saved: Key) -> bool:
        """Whether a deploy may turn a saved operation from a call into a step or back.

        A step needs an outcome.
        """
        return saved.kind == CALL or (saved.kind == STEP and self._saved[saved].state != WAITING)

    def moved_into(self, outer: Key) -> list[Key]:
        """Return the steps that were saved outside `outer`, and that this run has found nested in it."""
        if not self._found or outer.kind != STEP:
            return []
        own = tuple(each.scope for each in self.alternative_keys(outer))
        inside = (found for key, found in list(self._found.items()) if key.name.startswith(outer.scope))
        return [found for found in inside if not found.name.startswith(own)]

    def has_moved_into(self, outer: Key) -> bool:
        """Whether a `ctx.renamed` has moved a saved step into the step `outer`."""
        if outer.scope in self._alias_scopes:
            return True
        return any(
            Key(kind, old, outer.occurrence) in self._saved
            for new in list(self._earlier_names)
            if new.startswith(f"{outer.name}/")
            for old in self.earlier(new)
            for kind in range(SIGNAL + 1)
        )


def scopes_of(name: str, slashes: int = 0) -> list[str]:
    """Return the name prefixes of the steps that enclose the step with this full name.

    slashes: see `StepFingerprint`. If it is 0, every slash ends a prefix.
    """
    scopes = [name[: at + 1] for at, letter in enumerate(name) if letter == "/"] if "/" in name else []
    return scopes[: max(0, len(scopes) - slashes + 1)] if slashes else scopes


def _escaped(name: str) -> str:
    """Write each control character as in a string literal. The TypeScript SDK does the same."""
    return _CONTROL.sub(lambda found: found[0].encode("unicode_escape").decode(), name)


def _shortened(scope: str, name: str) -> str:
    """Shorten a long step name by ending it in a hash. It is still too long if `scope` leaves no room."""
    ending = "~" + blake2b(name.encode(), digest_size=_HASH_BYTES).hexdigest()
    kept = max(0, min(SHORTENED_CHARS, NAME_CHARS_MAX - len(scope)) - len(ending))
    return scope + name[:kept].replace("/", " ") + ending
