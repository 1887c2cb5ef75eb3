"""A task that has started a subprocess is cancelled or times out."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass
from threading import Lock
from typing import Any, Literal, NamedTuple

from lab.processes import has_ended
from tests.differential.scenarios.apps.subprocesses import register
from tests.differential.scenarios.dimensions import Scenario
from tests.differential.scenarios.site import Site


@dataclass(frozen=True)
class SubprocessScenario(Scenario):
    """The subprocess works until well after its task has ended, unless something ends it.

    use: what the task does with the subprocess.
        "wait", "read" and "poll": it waits for the exit, reads stdout, or polls a `Popen` that it keeps.
        "feed": it has a pipe to stdin, and waits in a `with` block or in `communicate`.
        "terminate": it calls `terminate` and `wait` in a `finally` block.
        "share": it caches the subprocess with pipes to stdin and stdout, and a later task uses them.
        "late": it starts the subprocess in a `finally` block, and waits for it.
    on_sigterm: what the subprocess does. Cleaning up takes 2 s.
    """

    family = "subprocesses"
    count = 56

    executor: Literal["thread", "async", "process"]
    stop: Literal["none", "timeout", "forced cancel"]
    use: Literal["wait", "read", "poll", "feed", "terminate", "share", "late"]
    on_sigterm: Literal["exits", "cleans up", "ignores"]
    is_detached: bool

    @property
    def group(self) -> str:
        if self.executor == "async" and self.stop == "none":
            return "subprocesses-async-unstopped"  # see `play`
        return f"subprocesses-{self.executor}"

    @property
    def is_valid(self) -> bool:
        if (self.is_detached or self.stop == "none") and self.on_sigterm != "exits":
            return False  # where no signal is due, the reaction that shows every signal is enough
        if self.executor != "process":
            return True
        # A stopped process has less than a second to unwind, and its whole group then ends with it.
        return self.stop != "none" and self.use == "wait" and self.on_sigterm != "cleans up"


class SubprocessOutcome(NamedTuple):
    """What became of the task and of its subprocess.

    subprocess: "finished" its work, "cleaned up" after SIGTERM, or "ended" before either.
    later_task: the fate of a task that uses a shared subprocess afterwards.
    """

    fate: str
    subprocess: str
    later_task: str | None


def play(site: Site, scenarios: list[SubprocessScenario]) -> list[SubprocessOutcome]:
    app = site.create_app()
    tasks = {each: register(app, each, site.journal(each)) for each in scenarios}
    site.install_code()
    site.start_worker()
    # Starting a subprocess blocks an event loop. If another task is stopped meanwhile, the worker replaces
    # the loop and requeues all of its tasks. So async scenarios take turns up to that point.
    turn = Lock() if scenarios[0].executor == "async" else nullcontext()

    def play_one(scenario: SubprocessScenario) -> SubprocessOutcome:
        with turn:
            handle = _start_and_stop(site, scenario, tasks[scenario].first)
        return _observe(site, scenario, handle, tasks[scenario].later)

    return site.play_each(play_one)


def _start_and_stop(site: Site, scenario: SubprocessScenario, task: Any) -> Any:
    handle = task.send()
    site.wait_for_record(scenario, "ready")
    if scenario.stop == "forced cancel":
        handle.cancel(force=True)
    if scenario.stop != "none":
        site.wait(scenario, "the end of the attempt", lambda: handle.info().attempts[0].ended_ms)
    site.wait_for_record(scenario, "started")
    return handle


def _observe(site: Site, scenario: SubprocessScenario, handle: Any, later: Any) -> SubprocessOutcome:
    journal = site.journal(scenario)
    (journal.directory / "last-stretch").touch()
    pid = journal.read("started")[0]
    site.wait(scenario, "the subprocess", lambda: has_ended(pid) or journal.read("subprocess"))
    subprocess = next(iter(journal.read("subprocess")), "ended")
    fate = site.wait_for_fate(scenario, handle)
    later_task = site.wait_for_fate(scenario, later.send()) if scenario.use == "share" else None
    return SubprocessOutcome(fate, subprocess, later_task)
