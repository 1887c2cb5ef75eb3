"""Messages of published values: the named values that a task stores for its callers."""

from typing import Annotated, NamedTuple, TypeAlias
from unicodedata import category

from tq.errors import BadRequest
from tq.messages.requests import LEADER, LINEARIZABLE, LOCAL
from tq.model import limits
from tq.model.bounds import Bounds, Uuid
from tq.model.task import COMPLETED, NameOrEmpty

_Name: TypeAlias = Annotated[str, Bounds(1, limits.PUBLISHED_NAME_CHARS_MAX)]


class PublishedEntry(NamedTuple):
    """Describes a published value, so that a later run can tell whether to replace it."""

    name: _Name
    digest: Annotated[bytes, Bounds(0, limits.PUBLISHED_DIGEST_BYTES)]
    """The digest of the value before encryption."""
    step: NameOrEmpty = ""
    """The innermost step that published the value, or empty outside steps."""
    occurrence: int = 0
    restarts: int = 0
    """The `Delivery.restarts` of the run that published the value."""


class NewValue(NamedTuple):
    """One assignment. An empty `value` keeps the stored one, which must have the entry's digest."""

    entry: PublishedEntry
    value: Annotated[bytes, Bounds(0, limits.PUBLISHED_BYTES_MAX)]


class PublishValues(NamedTuple):
    """Store values of a running task. `token` is its lease's."""

    task_id: Uuid
    token: int
    number: Annotated[int, Bounds(1)]
    """Counts the lease's requests. One that does not exceed the last changes nothing, so each request must
    repeat the values that have not been acknowledged."""
    values: Annotated[tuple[NewValue, ...], Bounds(1, limits.PUBLISHED_NAMES_MAX)]
    precedes_save: bool = False
    """A step is saved next. Like that save, the request is accepted until a cancelled attempt is settled."""


class ValuesStored(NamedTuple):
    """Says how many of the values did not fit the task's limits. The others are stored."""

    refused: int = 0


class ReadPublished(NamedTuple):
    """Get the value of a name, waiting up to `wait_ms` for a first one or for the task to end.

    An empty name gets all values, without waiting.
    """

    task_id: Uuid
    name: Annotated[str, Bounds(0, limits.PUBLISHED_NAME_CHARS_MAX)] = ""
    wait_ms: Annotated[int, Bounds(0, limits.GET_WAIT_MS_MAX)] = 0
    consistency: Annotated[int, Bounds(LOCAL, LINEARIZABLE)] = LEADER


class PublishedValue(NamedTuple):
    """A name and its value, as msgpack."""

    name: str
    value: bytes


class PublishedValues(NamedTuple):
    """The state of a task, and the values that were asked for, sorted by name."""

    state: int
    values: tuple[PublishedValue, ...] = ()

    @property
    def is_decided(self) -> bool:
        """Whether a reader has no reason to wait: there is a value, or the task has ended."""
        return bool(self.values) or self.state >= COMPLETED


def check_name(name: object) -> str:
    """Return the name of a published value as a plain string. Raises BadRequest."""
    if isinstance(name, str) and 0 < len(name) <= limits.PUBLISHED_NAME_CHARS_MAX and _is_line(name):
        return str.__str__(name)
    raise BadRequest(
        f"name: must be a string of 1 to {limits.PUBLISHED_NAME_CHARS_MAX} characters without control"
        f" characters, not {name!r:.80}"
    )


def _is_line(text: str) -> bool:
    return text.isprintable() or all(category(each) not in ("Cc", "Cs") for each in text)
