"""Explains the usual reasons why a newcomer's App reaches no broker."""

import errno
import sys
from collections.abc import Sequence

from tq.app.hints import warn_once
from tq.errors import TqError
from tq.model.parsing import Address

_LOOPBACK_NAMES = ("localhost", "::1")


def warn_if_module_name(broker_addr: object) -> None:
    """Warn if the broker's address is the name of a module.

    `App(__name__)` names a module that is still running. It may be a host too, so it is accepted.
    """
    if not isinstance(broker_addr, str) or (module := sys.modules.get(broker_addr)) is None:
        return
    if broker_addr == "__main__" or getattr(getattr(module, "__spec__", None), "_initializing", False):
        warn_once(
            f"{_first_argument(broker_addr)}, and {broker_addr!r} is the name of a module; write tq.App()"
            f" or, if it is also the host, tq.App('{broker_addr}:6379')"
        )


def cure_for(error: TqError, broker_addr: object, addresses: Sequence[Address]) -> str:
    """Return text to append to a connection error, or an empty string."""
    is_local = all(each.host in _LOOPBACK_NAMES or each.host.startswith("127.") for each in addresses)
    if is_local and error.text.count(f"[Errno {errno.ECONNREFUSED}]") >= len(addresses):
        return "; no broker runs there. To start one with a worker, run `tq-worker MODULE:APP --dev`"
    if not is_local and isinstance(broker_addr, str) and ":" not in broker_addr:
        return f"; {_first_argument(broker_addr)}"
    return ""


def _first_argument(broker_addr: str) -> str:
    return f"in App({broker_addr!r}), the first argument is the broker's address, not an app name"
