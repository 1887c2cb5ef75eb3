"""The outside world of programs on real workers: a file of events for each program, which outlives a kill."""

import json
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import msgpack

from tests.model.record import Record, saved_paths
from tests.model.reference import Effect
from tq import Cause
from tq.messages.workflows import Step

KILL_REQUEST = "kill-after-next-effect"
"""The worker that renames this file to its own `kill_marker` kills itself."""
STOP_MS = 5_000
"""How long a cancelled run may go on after the broker has ended its attempt."""


def kill_marker(directory, worker_id):
    """The file that is touched just before the worker is killed."""
    return directory / f"{worker_id}.killed"


def was_killed(directory, attempt):
    """If a killed worker's lease keeper survives, it releases the attempts that it does not blame."""
    if not (marker := kill_marker(directory, attempt.worker_id)).exists():
        return False
    if attempt.cause == Cause.CANCELLED:
        return marker.stat().st_mtime * 1000 < attempt.ended_ms + STOP_MS
    return attempt.cause in (Cause.CRASH, Cause.LEASE_LOST, Cause.RELEASED)


def was_lost(directory, attempt):
    """A live worker can lose a lease too, if it is slow to find a restarted broker.

    A TypeScript worker discards a failure that came together with its stop signal.

    `begin_run` blocks a Python worker's event loop while the broker is down. A cancel then makes the worker
    replace the loop, and release the other attempts on it.
    """
    is_excused = "cut short by the signal" in attempt.error or "its event loop was blocked" in attempt.error
    return attempt.cause == Cause.LEASE_LOST or is_excused or was_killed(directory, attempt)


class Run(NamedTuple):
    task_id: str
    token: int


class EventFile:
    """An event is appended by one write, so all processes see the same order."""

    def __init__(self, directory, seed):
        self.path = Path(directory, f"{seed}.jsonl")

    def append(self, run, kind, *values):
        with self.path.open("ab", buffering=0) as file:
            file.write(json.dumps([*run, kind, *values]).encode() + b"\n")

    def events(self):
        lines = self.path.read_text().split("\n") if self.path.exists() else []
        return list(map(json.loads, lines[:-1]))

    def read(self):
        observed = Observed()
        for task_id, token, kind, *values in self.events():
            observed.apply(Run(task_id, token), kind, values)
        return observed

    def begin_run(self, client, run, task_type):
        """Record the start of a run, and take back what the task's earlier runs may repeat."""
        self.append(run, "start", task_type)
        observed = self.read()
        for earlier in observed.unsaved:
            if earlier.task_id == run.task_id and earlier.token < run.token:
                attempts = client.get_task(run.task_id).attempts
                is_lost = any(
                    each.token == earlier.token and was_lost(self.path.parent, each) for each in attempts
                )
                self.close_run(
                    client, earlier, has_raised=earlier in observed.raised, was_interrupted=is_lost
                )

    def close_run(self, client, run, *, has_raised, was_interrupted):
        """Record what an ended run has saved. Call it before a later run of the task saves more."""
        steps = client.list_steps(run.task_id) if has_raised or was_interrupted else None
        self.append(run, "close", msgpack.packb(steps).hex(), was_interrupted)


class Observed:
    """What the events add up to. A run has no effect once a later one of its task has started.

    task_types: of every run that has started. acted: the runs that have had an effect.
    unsaved: the effects of each run that is not closed yet.
    """

    def __init__(self):
        self.record = Record([])
        self.task_types, self.unsaved, self.undone = {}, {}, defaultdict(list)
        self.acted, self.raised, self.stalls = set(), {}, 0
        self._tokens = defaultdict(int)

    def apply(self, run, kind, values):
        if kind != "close" and run.token < self._tokens[run.task_id]:
            return
        if kind in ("effect", "undo"):
            self.acted.add(run)
        match kind, values:
            case "start", [task_type]:
                self.task_types[run], self._tokens[run.task_id] = task_type, run.token
                self.unsaved[run] = []
            case "effect", [effect, is_saved_later]:
                self.record.ledger.append(Effect(*effect))
                self.unsaved[run] += [Effect(*effect)] * is_saved_later
            case "undo", [path]:
                self.undone[run].append(path)
            case "choice", [path, choice]:
                self.record.choices[path] = choice
            case "raise", [names]:
                self.raised[run] = names
            case "stall", []:
                self.stalls += 1
            case "close", [steps, was_interrupted]:
                self._close(run, msgpack.unpackb(bytes.fromhex(steps)), was_interrupted)
            case "note", _:  # for the judge of deploys
                pass
            case _:
                raise ValueError(f"unknown event {kind} {values}")

    def _close(self, run, rows, was_interrupted):
        effects = self.unsaved.pop(run, [])
        if rows is not None:
            steps = [Step(*row) for row in rows]
            self.record.forget(effects, saved_paths(steps), has_crashed=was_interrupted)
            self.record.forget_withdrawn(steps)
        if was_interrupted:  # a compensation, like any task, runs at least once
            self.undone.pop(run, None)
