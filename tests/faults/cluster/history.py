"""The campaign's record of acknowledgements, faults and violations."""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field

VIOLATIONS_KEPT = 50


@dataclass
class History:
    """Written during the campaign and verified afterwards. Task ids are 16 bytes."""

    report: Callable[[str], None]
    """receives progress and violations as they happen"""
    acknowledged: set[bytes] = field(default_factory=set)
    """every task whose submit was answered with success"""
    doubtful: set[bytes] = field(default_factory=set)
    """unknown outcome, not retried: each must either finish or not exist"""
    doubtful_batches: list[tuple[bytes, ...]] = field(default_factory=list)
    """batches with an unknown outcome, which must be atomic"""
    refused: set[bytes] = field(default_factory=set)
    """definite failures, not retried: none may exist"""
    counts: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    recoveries: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    """fault -> seconds to the next acknowledgement; from its start if a quorum remained, else its end"""
    violations: list[str] = field(default_factory=list)

    def violated(self, text: str) -> None:
        self.counts["violations"] += 1
        self.report(f"violated: {text}")
        if len(self.violations) < VIOLATIONS_KEPT:
            self.violations.append(text)

    def include(self, other: History, namespace: str) -> None:
        """Add the verdict on another namespace."""
        self.violations += [f"in {namespace}, {text}" for text in other.violations]
        self.counts["violations"] += other.counts["violations"]
        self.counts[f"tasks acknowledged in {namespace}"] = len(other.acknowledged)
        self.counts.update(
            {f"in {namespace}, {name}": n for name, n in other.counts.items() if "submits" in name}
        )
        self.counts[f"ids that {namespace} has too"] = len(self.acknowledged & other.acknowledged)
