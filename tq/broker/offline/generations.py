"""Chooses the generation of a continuous backup to restore. Between two histories, the operator chooses."""

from typing import NamedTuple

from tq.broker.backup.archive import Archive, Contents, Generation
from tq.broker.backup.layout import Listing
from tq.errors import BadRequest
from tq.telemetry.logs import iso_time


class Choice(NamedTuple):
    """A generation with its objects. `earlier` has those that a restore to an earlier time may use."""

    generation: Generation
    listing: Listing
    earlier: list[Generation]


def choose_generation(archive: Archive, until_ms: int | None, number: int | None) -> Choice:
    """Return the generation `number`, or else that of the cluster which ran at the time. Raises TqError."""
    contents = archive.contents()
    if number is None:
        choice = _newest(contents.generations, until_ms)
        _check_no_conflict(choice, contents, until_ms)
        return choice
    if named := [each for each in contents.generations if each.number == number]:
        return _newest(named, until_ms)
    numbers = ", ".join(str(each.number) for each in contents.generations)
    raise BadRequest(f"the backup has no generation {number}; it has {numbers or 'none'}")


def _newest(generations: list[Generation], until_ms: int | None) -> Choice:
    earlier, earliest_ms = list(generations), None
    while earlier:
        generation = earlier.pop()
        listing = generation.listing()
        if listing.bases and until_ms is not None and listing.bases[0].time_ms > until_ms:
            earliest_ms = listing.bases[0].time_ms
        elif listing.bases or listing.segments or ((head := generation.find_head()) and head.last_index):
            return Choice(generation, listing, earlier)
    if earliest_ms is None:
        raise BadRequest("there is no continuous backup at that address, or it has no base backup yet")
    raise BadRequest(f"the earliest time that can be restored is {iso_time(earliest_ms)}")


def _check_no_conflict(choice: Choice, contents: Contents, until_ms: int | None) -> None:
    chosen = choice.generation.number
    others = {each.older for each in contents.conflicts if each.newer == chosen}
    others |= {
        each.newer
        for each in contents.conflicts
        if each.older == chosen and (until_ms is None or until_ms >= each.since_ms)
    }
    listings = {each.number: each.listing() for each in contents.generations if each.number in others}
    if restorable := {number: listing for number, listing in listings.items() if listing.bases}:
        histories = sorted({**restorable, chosen: choice.listing}.items())
        raise BadRequest(
            "more than one cluster has written to this backup at the same time:"
            f" {'; '.join(_describe(*each) for each in histories)}. Choose one with --generation N"
        )


def _describe(number: int, listing: Listing) -> str:
    if not (spans := listing.spans()):
        return f"generation {number} has lost its base backups"
    return f"generation {number} runs from {iso_time(spans[0].first_ms)} until {iso_time(spans[-1].last_ms)}"
