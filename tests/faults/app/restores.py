"""The fault that loses every node, and restores an earlier state while the workers keep running.

The users wait during the period that is lost, since an operator would have to repeat their requests. What the
workers did in it is lost, and the judge allows for exactly that: see `judge.Lost`.
"""

import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from uuid import uuid4

import tq
from lab.processes import wait_until
from tests.faults.app import survivor
from tests.faults.app.cluster import Cluster
from tests.faults.app.deployment import Deployment
from tests.faults.app.faults import EFFECT_SECONDS_MAX, pause

RESTORE = "cluster restored while its workers run"
SURVIVED = "tasks that outlived a restore and ran again"
_PASSING = (TimeoutError, tq.BrokerUnavailable, tq.OutcomeUnknown, tq.NotLeader, tq.QueueFull)


class Restores:
    """`app` sends to the first of `deployments`."""

    def __init__(self, cluster: Cluster, deployments: Sequence[Deployment], app: tq.App) -> None:
        self._cluster, self._deployments, self._app = cluster, deployments, app
        self._survive, self._note = survivor.declare(app)
        self._problems: list[str] = []
        self._survived = 0

    def inject(self, deployment: Deployment, rng: random.Random) -> None:
        task_id = str(uuid4())
        directory = deployment.directory / f"survivor-{task_id}"
        directory.mkdir()
        self._cluster.wait_for_backup(self._read_log_time())  # the cluster's generation has a base backup
        handle = _persist(lambda: self._survive.options(task_id=task_id).send(str(directory)))
        survivor.expect_file(directory, survivor.STARTED)
        with self._cluster.gates.streams.closed(), self._cluster.gates.requests.closed():
            self._lose_a_period(directory, rng)
        (directory / survivor.RESTORED).touch()
        try:
            self._check(handle)
        except tq.TqError as error:
            self._problems.append(f"task {task_id}, which outlived a restore: {error!r}")

    def evidence(self) -> dict[str, int]:
        return {SURVIVED: self._survived}

    def judge(self) -> list[str]:
        return list(self._problems)

    def _lose_a_period(self, directory: Path, rng: random.Random) -> None:
        wait_until(
            lambda: not any(each.count_outbox_rows() for each in self._deployments),
            EFFECT_SECONDS_MAX,
            what=lambda: "an outbox does not become empty",
            every=0.05,
        )
        before = [each.read_effects() for each in self._deployments]
        point = self._read_log_time()
        self._cluster.wait_for_backup(point)
        (directory / survivor.POINT_PASSED).touch()
        survivor.expect_file(directory, survivor.SENT)
        pause(rng, 0, 2)
        self._cluster.lose_and_restore(point)
        for deployment, effects in zip(self._deployments, before, strict=True):
            deployment.note_lost_since(effects)
        self._cluster.start_all()

    def _read_log_time(self) -> datetime:
        """Return a time of the broker's by which everything that it has acknowledged had happened."""
        return _persist(lambda: self._note.send(0).info().created_at)

    def _check(self, handle: tq.TaskHandle[list[str]]) -> None:
        note_ids = _persist(lambda: handle.result(1))
        notes = [_persist(lambda each=each: self._app.handle(each).result(1)) for each in note_ids]
        stream = _persist(lambda: _read_stream(handle))
        if (notes, stream) == (list(range(survivor.NOTES)), survivor.STREAM):
            self._survived += 1
        else:
            self._problems.append(f"task {handle.id} outlived a restore with {notes=} and {stream=}")


def _read_stream(handle: tq.TaskHandle[list[str]]) -> list[str]:
    values: list[str] = []
    for value in handle.stream(EFFECT_SECONDS_MAX):
        values = [] if isinstance(value, tq.Restarted) else [*values, value]
    return values


def _persist[T](request: Callable[[], T]) -> T:
    """Repeat a request until its outcome is known."""

    def attempt() -> list[T]:
        with suppress(*_PASSING):
            return [request()]
        return []

    return wait_until(attempt, EFFECT_SECONDS_MAX, what=lambda: "no reply around a restore", every=0.1)[0]
