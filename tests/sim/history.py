"""The outcomes that clients and workers observed, for the checker."""

from collections import Counter
from dataclasses import dataclass, field

OK, FAILED, UNKNOWN = "ok", "failed", "unknown"


@dataclass(slots=True)
class Submitted:
    """One task as its client knows it. tries: how often it was sent, always with the same id."""

    at: float
    outcome: str = UNKNOWN
    tries: int = 0


@dataclass(slots=True)
class History:
    """submits: by task id. done: tokens of accepted completions. acknowledged: ids in order. waits:
    latencies.
    """

    submits: dict[bytes, Submitted] = field(default_factory=dict)
    done: dict[bytes, list[int]] = field(default_factory=dict)
    acknowledged: list[bytes] = field(default_factory=list)
    waits: list[float] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)

    def ended(self, outcome: str) -> list[bytes]:
        """Ids of the tasks whose submits ended so."""
        return [task_id for task_id, one in self.submits.items() if one.outcome == outcome]
