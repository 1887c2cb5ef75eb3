"""Asking the workers where their tasks spend time, or where their memory grows."""

from typing import Annotated, NamedTuple, TypeAlias

from tq.model import limits
from tq.model.bounds import Bounds
from tq.model.task import NameOrEmpty

_Text: TypeAlias = Annotated[str, Bounds(0, limits.PROFILE_TEXT_CHARS_MAX, multiline=True)]
_Duration: TypeAlias = Annotated[int, Bounds(limits.PROFILE_MS_MIN, limits.PROFILE_MS_MAX)]


class ProfilePlace(NamedTuple):
    """A line or a function of the workers' code. A function has no `line` and no `source`.

    amount: the samples in which a task was there, or the bytes that were allocated there and stayed.
    """

    path: _Text
    line: int
    function: _Text
    source: _Text
    amount: int


_Places: TypeAlias = Annotated[tuple[ProfilePlace, ...], Bounds(0, limits.PROFILE_PLACES_MAX)]


class GetProfile(NamedTuple):
    """Let the workers of a task type sample its running tasks for `wait_ms`. The tasks keep running.

    is_memory: they trace their allocations instead. An empty `task_type` then means all workers.
    """

    task_type: NameOrEmpty = ""
    is_memory: bool = False
    wait_ms: _Duration = limits.PROFILE_MS


class Profile(NamedTuple):
    """What the workers have found, with the largest amounts first.

    workers: how many have answered. missing: the others, which cannot profile or did not answer in time.
    total: all samples, or all bytes that stayed.
    lines: each sample or allocation counts for its innermost line outside libraries, if it has one.
    functions: each sample counts for every function on its stack. A memory profile has none.
    """

    workers: int
    missing: int
    total: int
    lines: _Places = ()
    functions: _Places = ()


class ProfileWanted(NamedTuple):
    """Send `ReportProfile` after `duration_ms`. Only sessions with `reports_profiles` get it."""

    number: int
    task_type: NameOrEmpty
    is_memory: bool
    duration_ms: _Duration


class ReportProfile(NamedTuple):
    """Answer the `ProfileWanted` with this number. The other fields are those of `Profile`."""

    number: int
    total: int = 0
    lines: _Places = ()
    functions: _Places = ()


def merged(places: list[ProfilePlace]) -> tuple[ProfilePlace, ...]:
    """Merge the profiles of several workers: add up the amounts of each place, and return the largest."""
    amounts: dict[ProfilePlace, int] = {}
    for place in places:
        key = place._replace(amount=0)
        amounts[key] = amounts.get(key, 0) + place.amount
    largest = sorted(amounts.items(), key=lambda item: (-item[1], item[0]))[: limits.PROFILE_PLACES_MAX]
    return tuple([key._replace(amount=amount) for key, amount in largest])
