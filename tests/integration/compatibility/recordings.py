"""Reads, writes and compares the text files of a release's recording.

A description maps each name to a set of facts. A later version may add names and facts, but not remove any.
"""

from collections.abc import Mapping
from pathlib import Path

from tests.support.release import RELEASES

Description = Mapping[str, set[str]]
RECORDED = [*RELEASES, "0.12.0"]


def directory_of(release: str) -> Path:
    return Path(__file__).with_name(f"v{release}")


def recorded_since(release: str) -> list[str]:
    """The release and all later ones that have data. The tree's own is recorded before it is released."""
    return RECORDED[RECORDED.index(release) :]


def save(release: str, part: str, description: Description) -> None:
    lines = (" ".join([name, *sorted(facts)]) + "\n" for name, facts in sorted(description.items()))
    (directory_of(release) / f"{part}.txt").write_text("".join(lines))


def load(release: str, part: str) -> Description:
    return parse((directory_of(release) / f"{part}.txt").read_text())


def parse(text: str) -> Description:
    return {name: set(facts) for name, *facts in map(str.split, text.splitlines())}


def losses(old: Description, new: Description) -> list[str]:
    gone = [f"{name} is gone" for name in old if name not in new]
    return gone + [
        f"{name} lost {fact}" for name in old if name in new for fact in sorted(old[name] - new[name])
    ]
