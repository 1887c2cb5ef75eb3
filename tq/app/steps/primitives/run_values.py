"""Holds the values that one run has published, until the broker has them. It does no I/O.

A value is *private* at first. `release` makes it *unsent*, unless the broker has it already. Every request
carries all unsent values. So the request with the highest number is complete, in whichever order they arrive.
"""

import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from hashlib import sha256
from typing import NamedTuple

from tq.app.running import RunningTask
from tq.app.steps.keys import Key
from tq.app.values.encryption import Encryption, encrypt
from tq.errors import PayloadTooLarge
from tq.messages import NewValue, PublishedEntry, PublishValues
from tq.messages.workflows import STEP
from tq.model.limits import PUBLISHED_BYTES_MAX, PUBLISHED_DIGEST_BYTES, PUBLISHED_NAMES_MAX


class _Private(NamedTuple):
    plain: bytes
    stored: bytes
    steps: Sequence[Key]
    """The steps in which the value was published, outermost first and under their saved names."""
    needs_save: bool
    """Whether the value was published after the run was stopped, and so counts only if its step is saved."""


class RunValues:
    """Tracks which of a run's published values the broker lacks. Thread-safe."""

    def __init__(self, context: RunningTask, encryption: Encryption | None) -> None:
        delivery = context.delivery
        self.has_index = not (delivery.saved_steps or delivery.restarts or delivery.attempt > 1)
        """Whether the digests of the values from earlier runs are loaded.

        `release` and `pass_step` need them.
        """
        self._context = context
        self._encryption = encryption
        self._lock = threading.Lock()
        self._sizes: dict[str, int] = {}
        self._private: dict[str, _Private] = {}
        self._unsent: dict[str, NewValue] = {}
        self._index: dict[str, PublishedEntry] = {}
        """The entry for each published name that the broker will have once the unsent values have arrived."""
        self._requests = 0

    @property
    def has_changes(self) -> bool:
        with self._lock:
            return bool(self._private or self._unsent)

    def set_index(self, entries: Iterable[PublishedEntry]) -> None:
        with self._lock:
            if not self.has_index:  # another branch may have been faster
                self._index = {entry.name: entry for entry in entries}
                self.has_index = True

    def assign(self, name: str, plain: bytes, steps: Sequence[Key], *, needs_save: bool = False) -> None:
        """Set a published value, which callers cannot see until `release`.

        Raises PayloadTooLarge, and keeps the name's earlier value, if the run's values exceed a limit.
        """
        stored = encrypt(plain, self._encryption, "the value", bytes_max=PUBLISHED_BYTES_MAX)
        with self._lock:
            sizes = self._sizes | {name: len(stored)}
            if len(sizes) > PUBLISHED_NAMES_MAX or sum(sizes.values()) > PUBLISHED_BYTES_MAX:
                raise PayloadTooLarge(
                    f"a task can publish {PUBLISHED_NAMES_MAX} names and {PUBLISHED_BYTES_MAX:,} bytes in"
                    " all; store the data elsewhere and publish a reference"
                )
            self._sizes = sizes
            self._private[name] = _Private(plain, stored, steps, needs_save)

    def pass_step(self, is_skipped: Callable[[Key], bool]) -> None:
        """Drop each unreleased value that a skipped step had overwritten in the run that called it."""
        with self._lock:
            for name in self._private.keys() & self._index.keys():
                entry = self._index[name]
                is_of_round = entry.step and entry.restarts == self._context.delivery.restarts
                if is_of_round and is_skipped(Key(STEP, entry.step, entry.occurrence)):
                    del self._private[name]
                    self._sizes[name] = 0

    def release(self, saving: Collection[Key], *, is_all: bool) -> None:
        """Queue for sending the values of the steps in `saving` or, with `is_all`, the others too."""
        with self._lock:
            for name, value in list(self._private.items()):
                if (is_all and not value.needs_save) or any(each in saving for each in value.steps):
                    self._release(name, value)
                    del self._private[name]

    def _release(self, name: str, value: _Private) -> None:
        entry = PublishedEntry(name, _digest(value.plain, self._encryption))
        if value.steps:
            _, step, occurrence = value.steps[-1]
            entry = entry._replace(step=step, occurrence=occurrence, restarts=self._context.delivery.restarts)
        earlier = self._index.get(name)
        is_unchanged = earlier is not None and earlier.digest == entry.digest
        if is_unchanged and (not entry.step or entry == earlier):
            return
        # If only the step is another, the broker keeps its copy of the value.
        self._unsent[name] = NewValue(
            entry, b"" if is_unchanged and name not in self._unsent else value.stored
        )
        self._index[name] = entry

    def request(self, *, precedes_save: bool = False) -> PublishValues | None:
        """Return the request that stores the unsent values, if there are any."""
        with self._lock:
            if not self._unsent:
                return None
            self._requests += 1
            values = tuple(self._unsent.values())
            return PublishValues(
                self._context.delivery.task_id,
                self._context.delivery.token,
                self._requests,
                values,
                precedes_save,
            )

    def acknowledge(self, request: PublishValues, *, is_refused: bool) -> None:
        """Stop sending a request's values. After a refusal, the next publish of each is written again."""
        with self._lock:
            for value in request.values:
                name = value.entry.name
                if self._unsent.get(name) is value:
                    del self._unsent[name]
                    if is_refused:
                        self._index[name] = value.entry._replace(digest=b"")


def _digest(plain: bytes, encryption: Encryption | None) -> bytes:
    """Return the digest by which an unchanged value is recognized.

    It depends on the current key, so the broker cannot guess a value, and a new key rewrites the value.
    """
    keyed = encrypt(sha256(plain).digest(), encryption, "the digest", is_deterministic=True)
    return sha256(keyed).digest()[:PUBLISHED_DIGEST_BYTES]
