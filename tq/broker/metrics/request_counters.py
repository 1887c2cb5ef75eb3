"""Request and connection counters, updated by the API servers and read by the exporter."""

from collections import Counter

from tq.messages import Request
from tq.telemetry.logs import get_logger

DEPTH_WARNING = 10_000
"""The number of waiting tasks that triggers a warning, well before submits are rejected."""
DEPTH_CALM = 8_000
"""The depth below which the warning is rearmed."""

_log = get_logger("broker")


class RequestCounters:
    """Counts the requests and connections of all APIs.

    Use it only from the event loop.

    `requests` is keyed by request type, `rejections` by error code and `connections_closed` by reason.
    `connections_open` counts accepted TCP protocol connections.
    """

    def __init__(self) -> None:
        self.requests: Counter[type[Request]] = Counter()
        self.rejections: Counter[str] = Counter()
        self.connections_open = 0
        self.connections_total = 0
        self.http_connections_open = 0
        self.connections_closed: Counter[str] = Counter()
        self._warned = False

    def watch_depth(self, depth: int) -> None:
        """Log a warning once when the depth climbs over DEPTH_WARNING."""
        if depth > DEPTH_WARNING and not self._warned:
            self._warned = True
            _log.warning(
                "depth_high",
                f"{depth} tasks are waiting; are there enough workers?",
                depth=depth,
                mark=DEPTH_WARNING,
            )
        elif depth < DEPTH_CALM:
            self._warned = False
