"""Repeats the visits of every protocol, to each broker in turn, and counts how they end."""

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from benchmarks.soak.visits import OUTAGE_ERRORS, Stay, Visits
from lab.generated_cluster import HOSTS

STAY_PAUSE_S = 2.0
"""The time between the requests of a long connection."""
OUTAGE_SHARE_MAX = 0.25
"""Of each kind of visit, this share may fail because of the failovers."""

Visit = Callable[[str, Stay], None]


class Visitors:
    """served: how many visits of each kind have succeeded."""

    def __init__(self, visits: Visits, stay_s: float) -> None:
        """stay_s: how long a long connection stays open."""
        self.served: Counter[str] = Counter()
        self._missed: Counter[str] = Counter()
        self._last_errors: dict[str, str] = {}
        self._wrong: list[str] = []
        self._is_over = threading.Event()
        self._counting = threading.Lock()
        pauses_s: dict[Visit, float] = {
            visits.probe: 0.33,
            visits.tcp: 1,
            visits.rest: 1,
            visits.grpc: 1,
            visits.server_sent_events: 2,
            visits.websocket: 2,
            visits.abandoned_poll: 2,
            visits.refused_websocket: 5,
            visits.failed_handshake: 5,
            visits.scrape: 5,
        }
        lasting = (
            visits.tcp,
            visits.rest,
            visits.grpc,
            visits.server_sent_events,
            visits.websocket,
            visits.scrape,
        )
        self._loops = [partial(self._repeat, visit, HOSTS, pause_s, 0) for visit, pause_s in pauses_s.items()]
        # The third broker is killed, so a long visit there would usually fail.
        self._loops += [
            partial(self._repeat, visit, (host,), 1, stay_s) for visit in lasting for host in HOSTS[:2]
        ]

    @contextmanager
    def visiting(self) -> Iterator[None]:
        threads = [threading.Thread(target=loop, daemon=True) for loop in self._loops]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._is_over.set()
        for thread in threads:
            thread.join()

    def problems(self) -> list[str]:
        return self._wrong + [
            f"{kind}: {missed} visits failed and {self.served[kind]} did not; {self._last_errors[kind]}"
            for kind, missed in self._missed.items()
            if missed > OUTAGE_SHARE_MAX * (missed + self.served[kind])
        ]

    def _repeat(self, visit: Visit, hosts: tuple[str, ...], pause_s: float, stay_s: float) -> None:
        kind = f"{visit.__name__}{' (long)' if stay_s else ''}"
        for host in itertools.cycle(hosts):
            try:
                visit(host, partial(self._stay, time.monotonic() + stay_s))
            except OUTAGE_ERRORS as error:
                with self._counting:
                    self._missed[kind] += 1
                    self._last_errors[kind] = f"{error!r:.200}"
            except Exception as error:  # noqa: BLE001  it fails the soak, which goes on
                self._wrong.append(f"{kind} at {host}: {error!r:.200}")
            else:
                with self._counting:
                    self.served[kind] += 1
            if self._is_over.wait(pause_s):
                return

    def _stay(self, until_s: float) -> bool:
        return time.monotonic() < until_s and not self._is_over.wait(STAY_PAUSE_S)
