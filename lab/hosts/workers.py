"""Starts workers for `work.py` and `work.mjs`, gives them tasks, and reads when those start."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from lab.hosts.senders import sdk_of
from lab.hosts.site import Site, python_of
from lab.processes import ProcessFailed
from tq import Task

HERE = Path(__file__).parent
KINDS = ("python", "node")


class Worker:
    """A worker with default settings and a queue of its own, which has the worker's name."""

    def __init__(self, site: Site, tree: Path, kind: str, form: str) -> None:
        self.kind = f"{kind}-worker"
        self.form = form
        self.name = f"{self.kind}-{form}"
        self._site = site
        self._starts = site.directory / f"{self.name}.starts"
        self._starts.touch()
        if kind == "node":
            program = ["node", str(HERE / "work.mjs"), str(sdk_of(tree))]
        else:
            program = [*python_of(Path(f"{tree}:{HERE}")), "-m", "tq.worker.main", "work:app"]
            program += ["--queues", self.name]
        env = site.env("worker", form) | {"QUEUE": self.name, "STARTS": str(self._starts)}
        self.process = site.start(self.name, *program, env=env)

    def schedule(self, seconds: float, every_s: float) -> None:
        """Schedule tasks at even intervals from now on, so that the worker depends on no sender."""
        now = datetime.now(UTC)
        times = (now + timedelta(seconds=number * every_s) for number in range(int(seconds / every_s)))
        with self._site.operator() as operator:
            operator.submit_tasks([Task("tick", b"{}", queue=self.name, schedule_at=each) for each in times])

    def successes_s(self) -> list[float]:
        """Return the Unix times at which its tasks started. Raises ProcessFailed if it has exited."""
        if not self.process.is_running:
            raise ProcessFailed(f"{self.name} has exited\n{self.process.log_tail()}")
        *lines, _unfinished = self._starts.read_text().split("\n")
        return list(map(float, lines))
