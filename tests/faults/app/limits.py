"""Judge the calls that reached the vendor by the limits, pauses and breaker that the application declares.

No rule assumes that a request is fast. Each allows for the analyses that could be running already.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import groupby

from examples.document_pipeline.fake_vendor import Entry
from examples.document_pipeline.tasks import BREAKER, CHARACTERS_BURST
from examples.document_pipeline.vendor import ANALYSES_PER_SECOND, ANALYSES_PER_TENANT, CHARACTERS_PER_SECOND
from tq.model.parsing import duration_ms

TENANTS = ("acme", "globex", "initech")
PAGE_CHARS_MAX = 4_000
RUNNING_MAX = len(TENANTS) * ANALYSES_PER_TENANT
BUNCHED_MAX = RUNNING_MAX + 2
"""How far the arrivals in a window may exceed the rate.

An analysis that arrives in a window started in it, or was running when it began, which the tenants' limits
bound. Add the start that opens the window, and one for a rate that makes up for a late timer.
"""
BUNCHED_CHARACTERS_MAX = CHARACTERS_BURST + (RUNNING_MAX + 1) * PAGE_CHARS_MAX
FAILURES_MAX = BREAKER.failures + RUNNING_MAX * BREAKER.failures
"""The calls of an outage that are not probes.

Each analysis that was running either resets the count when it succeeds, or makes way for one that is running
when the breaker opens.
"""
COOLDOWN_SECONDS = duration_ms(BREAKER.cooldown, "cooldown") / 1000
TOLERANCE_SECONDS = 0.1
BUSY_SECONDS = 3.0


def check_limits(accepted: Sequence[Entry]) -> Iterator[str]:
    """`accepted` are the analyses whose attempts held a lease throughout, in order of arrival."""
    for tenant, peak in _peak_concurrency(accepted).items():
        if peak > ANALYSES_PER_TENANT:
            yield f"{tenant} ran {peak} analyses at once; its limit is {ANALYSES_PER_TENANT}"
    if entry := _first_excess(accepted, ANALYSES_PER_SECOND, BUNCHED_MAX, lambda _: 1):
        yield f"analyses exceeded the rate of {ANALYSES_PER_SECOND}/s at receipt {entry.receipt}"
    if entry := _first_excess(accepted, CHARACTERS_PER_SECOND, BUNCHED_CHARACTERS_MAX, _characters):
        yield f"characters exceeded the rate of {CHARACTERS_PER_SECOND}/s at receipt {entry.receipt}"


def check_pauses(calls: Sequence[Entry]) -> Iterator[str]:
    """`calls` are the analyses of pages with a text of their own, in documents that nobody cancelled.

    The vendor cannot see when a pause begins, only that it lies between the 429 and that page's next call.
    """
    for refused, between, repeated in _pauses(calls):
        times = [refused.arrived, *(entry.arrived for entry in between), repeated.arrived]
        step = min(RUNNING_MAX, len(times) - 1)  # so many intervals have the other running calls between them
        longest = max(end - start for start, end in zip(times, times[step:], strict=False))
        if longest < refused.retry_after - TOLERANCE_SECONDS:
            yield f"the 429 at receipt {refused.receipt} paused {longest:.1f} of {refused.retry_after} s"


def check_outages(calls: Sequence[Entry]) -> Iterator[str]:
    """See `check_pauses`. A cancelled attempt does not count for the breaker."""
    for outage in _outages(calls):
        seconds = outage[-1].arrived - outage[0].arrived
        if len(outage) > FAILURES_MAX + seconds / COOLDOWN_SECONDS + 1:
            yield f"an outage got {len(outage)} calls in {seconds:.1f} s from receipt {outage[0].receipt}"


def count_evidence(accepted: Sequence[Entry], calls: Sequence[Entry]) -> dict[str, int]:
    def busiest(rate: int, cost: Callable[[Entry], int]) -> int:
        most = _busiest_window(accepted, cost)
        return most if most >= BUSY_SECONDS * rate / 2 else 0

    return {
        "tenants that reached their concurrency limit": sum(
            peak >= ANALYSES_PER_TENANT for peak in _peak_concurrency(accepted).values()
        ),
        f"most analyses in {BUSY_SECONDS:g} s, if half the rate or more": busiest(
            ANALYSES_PER_SECOND, lambda _: 1
        ),
        f"most characters in {BUSY_SECONDS:g} s, if half the rate or more": busiest(
            CHARACTERS_PER_SECOND, _characters
        ),
        "pages repeated after a 429": sum(1 for _ in _pauses(calls)),
        "calls during an outage": sum(map(len, _outages(calls))),
    }


def _pauses(calls: Sequence[Entry]) -> Iterator[tuple[Entry, Sequence[Entry], Entry]]:
    """Yield each 429, the calls that followed it, and the next one for its page."""
    for first, refused in enumerate(calls):
        if refused.retry_after:
            later = range(first + 1, len(calls))
            if last := next((n for n in later if calls[n].excerpt == refused.excerpt), None):
                yield refused, calls[first + 1 : last], calls[last]


def _outages(calls: Sequence[Entry]) -> list[list[Entry]]:
    return [list(run) for outcome, run in groupby(calls, lambda entry: entry.outcome) if outcome == "down"]


def _characters(entry: Entry) -> int:
    return entry.characters


def _first_excess(
    analyses: Sequence[Entry], rate: int, allowance: int, cost: Callable[[Entry], int]
) -> Entry | None:
    """A leaky bucket's level is the greatest excess over the rate of any window that ends now."""
    level, previous = 0.0, 0.0
    for entry in analyses:
        level = max(0.0, level - (entry.arrived - previous) * rate) + cost(entry)
        previous = entry.arrived
        if level > allowance:
            return entry
    return None


def _peak_concurrency(analyses: Collection[Entry]) -> Counter[str]:
    changes = [(entry.arrived, 1, entry.tenant) for entry in analyses]
    changes += [(entry.replied, -1, entry.tenant) for entry in analyses]
    running, peaks = Counter[str](), Counter[str]()
    for _, change, tenant in sorted(changes):
        running[tenant] += change
        peaks[tenant] = max(peaks[tenant], running[tenant])
    return peaks


def _busiest_window(analyses: Sequence[Entry], cost: Callable[[Entry], int]) -> int:
    most = total = first = 0
    for entry in analyses:
        total += cost(entry)
        while analyses[first].arrived < entry.arrived - BUSY_SECONDS:
            total -= cost(analyses[first])
            first += 1
        most = max(most, total)
    return most
