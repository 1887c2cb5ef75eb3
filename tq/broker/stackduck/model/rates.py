"""The rate limits of a deployment, as one value with a revision number.

Redis, PostgreSQL and each broker have a copy. The highest revision wins, so any copy can restore the others.
"""

import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

_RATE = re.compile(r"(\d{1,10}) (\d{1,10}) (\d{1,10})", re.ASCII)


class Rate(NamedTuple):
    """A limit of `starts` per `period_ms`, of which `burst` may come together after a pause."""

    starts: int
    period_ms: int
    burst: int

    @property
    def text(self) -> str:
        """The rate in the form in which it is stored."""
        return f"{self.starts} {self.period_ms} {self.burst}"


class Rates(NamedTuple):
    """All rate limits of a deployment.

    `revision` is about the Unix microsecond of the last change, or 0 if there has been none.
    """

    revision: int = 0
    by_job_type: Mapping[str, Rate] = MappingProxyType({})

    def changed(self, job_type: str, rate: Rate | None, now_us: int) -> Rates:
        """Return the next revision, in which the type has this rate or none."""
        others = {name: each for name, each in self.by_job_type.items() if name != job_type}
        return Rates(max(self.revision + 1, now_us), others if rate is None else others | {job_type: rate})


def read_rates(revision: int, texts: Mapping[str, str]) -> Rates:
    """Parse stored rates by job type, skipping any that another program has damaged."""
    matches = {job_type: _RATE.fullmatch(text) for job_type, text in texts.items()}
    rates = {job_type: Rate(*map(int, found.groups())) for job_type, found in matches.items() if found}
    return Rates(revision, {job_type: rate for job_type, rate in rates.items() if all(rate)})
