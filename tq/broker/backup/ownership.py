"""Decides which generation a cluster may write, so that two clusters never write the same one."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from tq.broker.backup.archive import STAGING_SUFFIX, Archive, Contents, Generation
from tq.broker.backup.layout import HEAD, Head
from tq.errors import BadRequest
from tq.object_stores.access import in_thread

_OTHER_URL = "give this cluster another backup.directory"


class UrlInUse(BadRequest):
    """The URL belongs to another cluster. The text names no URL, so health can show it."""


class Claimant(NamedTuple):
    """A cluster that wants to back up to a URL.

    members: the UUIDs of its data directories. It counts as the same cluster while one of them remains.
    is_restored: its data comes from a restore, and it has not had a generation since.
    has_backed_up: it has uploaded entries since its nodes started.
    continues: whether its log is the one that this head describes, or None if it can no longer tell.
    """

    members: Collection[str]
    is_restored: bool
    has_backed_up: bool
    continues: Callable[[Head], Awaitable[bool | None]]


class Ownership:
    def __init__(self, archive: Archive, quiet_s: float) -> None:
        """Prepare to claim a URL.

        quiet_s: for how long another cluster must have written nothing before its URL is taken over.
        """
        self._archive = archive
        self._quiet_s = quiet_s
        self._has_seen_writer = False

    async def claim(self, claimant: Claimant) -> tuple[Generation, Head]:
        """Continue the cluster's generation, or begin one. Raises UrlInUse, or the store's error."""
        contents = await in_thread(self._archive.contents)
        generations = await in_thread(_used_generations, contents)
        heads = await in_thread(_find_heads, generations)
        own = [(each, head) for each, head in heads.items() if head and _belongs_to(head, claimant)]
        if (continued := await _find_continued(own, claimant)) is not None:
            return continued
        if generations and not own:
            _check_may_follow(generations[-1], heads[generations[-1]], claimant)
        # A copy of its data directory may be writing the generation that this cluster had. It must go on.
        if generations and not (own and claimant.has_backed_up):
            await self._check_quiet(heads)
        # A conflict outlives a deleted generation, and must not apply to a new one of the same number.
        numbers = [each.number for each in generations] + [each.newer for each in contents.conflicts]
        generation = Generation(self._archive, max(numbers, default=0) + 1)
        head = Head(sorted(claimant.members))
        await in_thread(lambda: generation.write_head(head, is_first=True))
        return generation, head

    async def _check_quiet(self, heads: Mapping[Generation, Head | None]) -> None:
        """Check that no other cluster writes to the URL.

        A restore may be a rehearsal. Once it has seen the original write, it never begins a generation.
        """
        if not self._has_seen_writer:
            await asyncio.sleep(self._quiet_s)
            self._has_seen_writer = await in_thread(_find_heads, heads.keys()) != heads
        if self._has_seen_writer:
            raise UrlInUse(
                f"another cluster is writing to the backup store; stop it and restart this one, or"
                f" {_OTHER_URL}"
            )


async def _find_continued(
    own: Sequence[tuple[Generation, Head]], claimant: Claimant
) -> tuple[Generation, Head] | None:
    """Find the generation that this cluster continues.

    A copy of a data directory has the same UUIDs, so a matching log counts for more than being newer.
    """
    verdicts = [await claimant.continues(head) for _, head in own]
    if matching := [each for each, verdict in zip(own, verdicts, strict=True) if verdict]:
        return matching[-1]
    return own[-1] if own and verdicts[-1] is None else None


def _check_may_follow(newest: Generation, head: Head | None, claimant: Claimant) -> None:
    """Raise UrlInUse unless a cluster without a generation may begin one after this one."""
    if head is None and not (claimant.is_restored or claimant.has_backed_up):
        raise UrlInUse(
            f"the object {newest.path(HEAD)} is missing or corrupt, so the backup's owner is unknown;"
            f" move the objects under {newest.path('')} elsewhere, or {_OTHER_URL}"
        )
    if head is not None and not claimant.is_restored:
        raise UrlInUse(
            f"the backup store holds another cluster's backup; restore this cluster from it, or {_OTHER_URL}"
        )


def _belongs_to(head: Head, claimant: Claimant) -> bool:
    return not set(head.members).isdisjoint(claimant.members)


def _find_heads(generations: Iterable[Generation]) -> dict[Generation, Head | None]:
    return {generation: generation.find_head() for generation in generations}


def _used_generations(contents: Contents) -> list[Generation]:
    """Return the generations that have objects.

    A crash, or an operator who deletes objects, can leave an empty directory behind.
    """
    generations = list(contents.generations)
    while generations and all(name.endswith(STAGING_SUFFIX) for name in generations[-1].listing().sizes):
        generations.pop()
    return generations
