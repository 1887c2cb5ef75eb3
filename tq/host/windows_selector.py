"""A selector for more sockets than the 512 that `select` takes on Windows."""

import select
import selectors

SOCKETS_MAX = 500
"""The most sockets in one call of `select`."""
POLL_S = 0.01
"""The longest wait if the sockets need several calls of `select`. Only the first call waits."""


class WideSelector(selectors.SelectSelector):
    """A selector for more sockets than one `select` takes, which polls them in parts."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if len(self.get_map()) <= SOCKETS_MAX:
            return super().select(timeout)
        keys = list(self.get_map().values())
        ready = []
        for start in range(SOCKETS_MAX, len(keys), SOCKETS_MAX):
            ready += _select_part(keys[start : start + SOCKETS_MAX], 0)
        wait_s = POLL_S if timeout is None else min(max(timeout, 0), POLL_S)
        return ready + _select_part(keys[:SOCKETS_MAX], 0 if ready else wait_s)


def _select_part(keys: list[selectors.SelectorKey], wait_s: float) -> list[tuple[selectors.SelectorKey, int]]:
    readers = [key.fd for key in keys if key.events & selectors.EVENT_READ]
    writers = [key.fd for key in keys if key.events & selectors.EVENT_WRITE]
    readable, writable, failed = select.select(readers, writers, writers, wait_s)
    events = dict.fromkeys(readable, selectors.EVENT_READ)
    for descriptor in (*writable, *failed):  # Windows reports a failed connect separately
        events[descriptor] = events.get(descriptor, 0) | selectors.EVENT_WRITE
    return [(key, events[key.fd]) for key in keys if key.fd in events]
