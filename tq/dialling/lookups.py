"""Looks up host names with the system's resolver, which takes 5 s while the first name server is down."""

import socket
import threading
from collections.abc import Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any

from tq.clock import monotonic_s
from tq.dialling.routes import LOOKUP_S_MAX, SLOW_LOOKUP_S, Endpoint, Route
from tq.model.parsing import Address


def literal(address: Address) -> Sequence[Endpoint]:
    """Return the endpoint of an IP address, or nothing for a name."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        socket.inet_pton(family, address.host)
    except OSError:
        return ()
    return (Endpoint(family, (address.host, address.port)),)


def look_up(route: Route) -> Sequence[Endpoint]:
    """Resolve a route's host name to its endpoints. Nothing can interrupt it. Raises OSError."""
    began_s = monotonic_s()
    if kept := route.kept(began_s):
        return kept
    try:
        rows = socket.getaddrinfo(route.address.host, route.address.port, 0, socket.SOCK_STREAM)
    except OSError as error:
        route.looked_up(error, began_s, monotonic_s())
        raise
    return record_answer(route, rows, began_s)


def record_answer(route: Route, rows: Sequence[tuple[Any, ...]], began_s: float) -> Sequence[Endpoint]:
    """Record a result of `getaddrinfo` in the route, and return its endpoints."""
    found = list(dict.fromkeys(Endpoint(row[0], row[4]) for row in rows))
    route.looked_up(found, began_s, monotonic_s())
    return found


def look_up_in_background(route: Route) -> Future[Sequence[Endpoint]]:
    """Return the route's running lookup, or start one.

    It has a thread of its own. An application can fill the loop's executor, libuv runs only two lookups at
    once, and both would delay the program's exit.
    """
    if route.lookup is not None and not route.lookup.done():
        return route.lookup
    lookup: Future[Sequence[Endpoint]] = Future()
    lookup.set_running_or_notify_cancel()

    def run() -> None:
        try:
            lookup.set_result(look_up(route))
        except Exception as error:  # noqa: BLE001  the waiter raises it
            lookup.set_exception(error)

    try:
        threading.Thread(target=run, name="tq-lookup", daemon=True).start()
    except RuntimeError:  # the process is at its limit of threads, or is exiting
        run()
    route.lookup = lookup
    return lookup


def look_up_ahead(first: Route, *others: Route) -> None:
    """Resolve these routes' names now, so that later attempts need not wait for a slow name server."""
    began_s = monotonic_s()
    with suppress(OSError):  # the attempt reports it
        look_up(first)
    if monotonic_s() - began_s >= SLOW_LOOKUP_S:
        wait(list(map(look_up_in_background, others)), LOOKUP_S_MAX)
