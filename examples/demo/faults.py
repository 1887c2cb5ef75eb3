"""The demo's processes, and the faults that it injects. Each fault checks that it has hit its target."""

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from examples.demo.expected import lost_workers
from examples.demo.tasks import Digest, app, digest_when_released
from lab.cluster import Brokers
from lab.network import Direct
from lab.processes import READY_SECONDS_MAX, Process, start_worker, wait_until
from tq import Handle

ROOT = Path(__file__).parents[2]
NODES = ("n1", "n2", "n3")
POLL_SECONDS = 0.1


class FaultMissed(Exception):
    """A fault hit nothing, so the run shows no recovery."""


class Cluster:
    """Three brokers on free loopback ports. `started` kills them when it closes."""

    def __init__(self, directory: Path, started: ExitStack) -> None:
        network = started.enter_context(closing(Direct(NODES)))
        self.brokers = started.enter_context(closing(Brokers(directory, network, NODES)))
        self.brokers.form()
        self._killed = ""

    def kill_leader(self, send: Callable[[], object]) -> str:
        """Kill the leader, time the next send, and say what happened."""
        self._killed = self.brokers.wait_for_leader()
        start = time.monotonic()
        self.brokers.kill(self._killed)
        send()
        pause_s = time.monotonic() - start
        successor = self.brokers.wait_for_leader()
        roles = self.brokers.roles.latest
        if roles[self._killed].name != "leader" or roles[successor].term <= roles[self._killed].term:
            raise FaultMissed(f"killing {self._killed} caused no election")
        return (
            f"killed the leader {self._killed}; {successor} took over, and sends paused for {pause_s:.2f} s"
        )

    def restart_killed(self) -> str:
        """Restart the killed node, and wait until it has applied everything that was committed before."""
        committed = max(member.commit_index for member in app.client.cluster().members)
        self.brokers.restart(self._killed)

        def has_caught_up() -> bool:
            applied = {member.node_id: member.applied_index for member in app.client.cluster().members}
            return applied[self._killed] >= committed

        wait_until(
            has_caught_up, READY_SECONDS_MAX, what=lambda: f"{self._killed} is behind", every=POLL_SECONDS
        )
        return f"restarted {self._killed}, which has caught up to log entry {committed:,}"


class Workers:
    """Two workers. `started` kills them when it closes."""

    def __init__(self, directory: Path, address: str, started: ExitStack) -> None:
        self._directory = directory
        self._address = address
        self._started = started
        self._release_file = directory / "release"
        self._processes: dict[str, Process] = {}
        self._killed = ""
        for name in (self._start(), self._start()):
            self._processes[name].wait_for_event("ready")

    def hold(self, file_name: str) -> Handle[Digest]:
        """Start a task that runs until `kill_holder`."""
        held = digest_when_released.send(file_name, str(self._release_file))
        held.read("started", timeout=READY_SECONDS_MAX)
        return held

    def kill_holder(self, held: Handle[Digest]) -> str:
        """Kill and replace the worker that runs the task, and say what happened."""

        def holder() -> str | None:
            # A worker that dies before it has found the new leader is not recorded as lost.
            active = {worker.worker_id for worker in app.client.workers() if worker.status == "active"}
            task = held.info()
            return task.worker_id if task.status == "in_progress" and task.worker_id in active else None

        self._killed = wait_until(
            holder, READY_SECONDS_MAX, what=lambda: "no worker runs the held task", every=POLL_SECONDS
        )
        self._processes[self._killed].kill()
        self._release_file.touch()
        return f"killed {self._killed} in the middle of a task; {self._start()} takes its place"

    def check_interrupted(self, held: Handle[Digest]) -> None:
        """Raise FaultMissed unless the finished task lost an attempt with the killed worker."""
        if self._killed not in lost_workers(held.info()):
            raise FaultMissed(f"killing {self._killed} interrupted no task")

    def _start(self) -> str:
        name = f"worker-{len(self._processes) + 1}"
        worker = start_worker(
            self._directory, self._address, "examples.demo.tasks:app", name=name, python_path=ROOT
        )
        self._started.callback(worker.kill)  # a drain would wait for the held task
        self._processes[name] = worker
        return name
