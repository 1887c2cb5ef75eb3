"""Shares the limit on a label's values between namespaces.

Each engine caps its own values, because its timings use them too. This applies the limit to their sum.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from operator import add

from tq.broker.metrics.samples import LABELS_MAX, OTHER, BackendSamples, Histogram
from tq.model.namespaces import DEFAULT_NAMESPACE

LABELS_MIN = 5
"""A namespace may have this many labels, whatever the others have."""


class LabelBudget:
    """Gives LABELS_MAX names their own label, and OTHER to the rest.

    Once all are taken, a new name takes the newest label of the namespace with the most, if that makes their
    shares more equal. `default` always takes one and never loses one, so its series do not depend on other
    namespaces. A name never leaves OTHER, whose counters would then fall. Every namespace keeps LABELS_MIN
    labels, beyond the limit if necessary.
    """

    def __init__(self) -> None:
        self._own: defaultdict[str, dict[str, None]] = defaultdict(dict)
        self._seen: defaultdict[str, set[str]] = defaultdict(set)

    def admit(self, namespace: str, names: Iterable[str]) -> None:
        own, seen = self._own[namespace], self._seen[namespace]
        for name in names:
            if name not in seen and name != OTHER:
                seen.add(name)
                if self._make_room(namespace):
                    own[name] = None

    def of(self, namespace: str, name: str) -> str:
        return name if name in self._own[namespace] else OTHER

    def forget(self, namespace: str) -> None:
        self._own.pop(namespace, None)
        self._seen.pop(namespace, None)

    def _make_room(self, namespace: str) -> bool:
        if sum(map(len, self._own.values())) < LABELS_MAX:
            return True
        named = (labels for name, labels in self._own.items() if name != DEFAULT_NAMESPACE)
        largest = max(named, key=len, default={})
        is_default, count = namespace == DEFAULT_NAMESPACE, len(self._own[namespace])
        if len(largest) <= max(LABELS_MIN, 0 if is_default else count + 1):
            return is_default or count < LABELS_MIN
        largest.popitem()
        return True


class SharedLabels:
    """Limits the distinct values of the labels `task_type` and `queue` over all namespaces."""

    def __init__(self) -> None:
        self._types, self._queues = LabelBudget(), LabelBudget()

    def cap(self, by_namespace: Mapping[str, BackendSamples]) -> dict[str, BackendSamples]:
        """Return the samples, with the names beyond the budget merged into their namespace's OTHER."""
        for namespace, samples in by_namespace.items():
            self._types.admit(namespace, (task_type for _, task_type in samples.transitions))
            self._queues.admit(namespace, (*samples.pending, *samples.waits))
        return {
            namespace: samples if namespace == DEFAULT_NAMESPACE else self._relabel(namespace, samples)
            for namespace, samples in by_namespace.items()
        }

    def forget(self, namespace: str) -> None:
        """Free the labels of a deleted namespace."""
        self._types.forget(namespace)
        self._queues.forget(namespace)

    def _relabel(self, namespace: str, samples: BackendSamples) -> BackendSamples:
        def task_type(name: str) -> str:
            return self._types.of(namespace, name)

        def queue(name: str) -> str:
            return self._queues.of(namespace, name)

        return samples._replace(
            transitions=_merged(samples.transitions, lambda key: (key[0], task_type(key[1])), add),
            runs=_merged(samples.runs, task_type, Histogram.plus),
            parked=samples.parked and _merged(samples.parked, task_type, add),
            exhausted=samples.exhausted and _merged(samples.exhausted, task_type, add),
            pending=_merged(samples.pending, queue, add),
            demand=samples.demand and _merged(samples.demand, queue, add),
            oldest_pending_ms=_merged(samples.oldest_pending_ms, queue, max),
            oldest_startable_ms=_merged(samples.oldest_startable_ms, queue, max),
            waits=_merged(samples.waits, queue, Histogram.plus),
        )


def _merged[K, V](
    values: Mapping[K, V], relabel: Callable[[K], K], combine: Callable[[V, V], V]
) -> dict[K, V]:
    merged: dict[K, V] = {}
    for key, value in values.items():
        label = relabel(key)
        merged[label] = combine(merged[label], value) if label in merged else value
    return merged
