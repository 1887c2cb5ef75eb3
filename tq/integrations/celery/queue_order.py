"""The order in which a worker serves its queues, which follows kombu's `queue_order_strategy`."""

import logging
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from tq.worker.session import QueueOrder

STRATEGY_OPTION = "queue_order_strategy"


class QueueStrategy(NamedTuple):
    order: QueueOrder
    sorts_names: bool

    def arrange(self, queues: Iterable[str]) -> tuple[str, ...]:
        """Return the queues as the broker must get them, given the order in which the worker names them."""
        return tuple(sorted(queues) if self.sorts_names else queues)


_ROUND_ROBIN = QueueStrategy(QueueOrder.IN_TURN, sorts_names=True)
_STRATEGIES = {
    "round_robin": _ROUND_ROBIN,
    "priority": QueueStrategy(QueueOrder.AS_LISTED, sorts_names=False),
    "sorted": QueueStrategy(QueueOrder.AS_LISTED, sorts_names=True),
}


def strategy_of(transport_options: Mapping[str, object] | None) -> QueueStrategy:
    return _STRATEGIES.get(str((transport_options or {}).get(STRATEGY_OPTION)), _ROUND_ROBIN)


def warn_of_unknown_strategy(transport_options: Mapping[str, object]) -> None:
    """Warn of a queue order that tq does not know.

    kombu also takes a class of the application's, which the broker cannot run.
    """
    if (given := transport_options.get(STRATEGY_OPTION)) and str(given) not in _STRATEGIES:
        logging.getLogger("tq.celery").warning(
            "tq does not know the %s %r, so the queues take turns; it knows %s",
            STRATEGY_OPTION,
            given,
            ", ".join(_STRATEGIES),
        )
