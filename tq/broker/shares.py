"""Counts each namespace's use of a limit that all of them share.

Any namespace may use the whole limit. Once it is reached, a namespace that holds less than its share may
still go on, so the one that fills a limit is the one that it stops. A share is a quarter of an equal part.
The total therefore exceeds the limit by an eighth with two namespaces, and about doubles with a hundred.
"""

SHARE_DIVISOR = 4


class Shares:
    def __init__(self, limit: float) -> None:
        self.limit = limit
        self.total = 0
        self._held: dict[str, int] = {}

    def add(self, namespace: str, amount: int) -> None:
        """Charge an amount to a namespace. A negative amount gives some back."""
        self.total += amount
        if held := self._held.pop(namespace, 0) + amount:
            self._held[namespace] = held

    def is_within_share(self, namespace: str, own: int = 0) -> bool:
        """Whether another namespace holds some of the limit, and this one no more than its share.

        own: what the request in question has added. It is left out, so that a large one can fit too.
        """
        others = len(self._held) - (namespace in self._held)
        share = self.limit // (SHARE_DIVISOR * (others + 1))
        return others > 0 and self._held.get(namespace, 0) - own <= share

    def is_full_for(self, namespace: str, own: int = 0) -> bool:
        return self.total > self.limit and not self.is_within_share(namespace, own)
