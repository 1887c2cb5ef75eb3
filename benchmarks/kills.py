"""Kills and restarts the leader and the workers of a cluster, for the fault campaigns."""

from collections import Counter
from collections.abc import Callable
from itertools import cycle

from lab.cluster import Brokers
from lab.processes import Process

ORDER = ("worker", "worker", "leader")


class Killer:
    """Owns the workers. `start_worker` takes a number below `workers`."""

    def __init__(self, brokers: Brokers, start_worker: Callable[[int], Process], workers: int) -> None:
        self.kills: Counter[str] = Counter()
        self.workers = [start_worker(number) for number in range(workers)]
        self._brokers = brokers
        self._start_worker = start_worker
        self._victims = cycle(range(workers))

    def kill_next(self) -> None:
        """Send SIGKILL to the next victim in ORDER and start it again. The workers take turns."""
        what = ORDER[self.kills.total() % len(ORDER)]
        self.kills[what] += 1
        if what == "leader":
            self._brokers.kill(leader := self._brokers.wait_for_leader())
            self._brokers.start(leader)
            self._brokers.ready(leader)
        else:
            number = next(self._victims)
            self.workers[number].kill()
            self.workers[number] = self._start_worker(number)

    def close(self) -> None:
        for worker in self.workers:
            worker.kill()
