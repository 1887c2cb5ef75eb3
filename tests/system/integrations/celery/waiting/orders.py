"""Generates orders of waits, timeouts and results, says what each wait must give, and runs `program.py`.

| Action | What the program does |
|---|---|
| finish | Stores the task's result. |
| get new, get held | Waits through a new object or the task's first one, briefly if the task is unfinished. |
| start new, start held | The same in another thread or greenlet, until the result comes |
| then | Gives a new object a callback, waits for it at the end, and counts the calls. |
| ready held | Polls the first object. |
| drop | Creates an object and frees it. |
| hold group | Keeps a group of new objects for all the tasks. |
| join, start join | Waits for the group, as `get` and `start` do. |
"""

import json
import random
import sys
import uuid
from pathlib import Path

from lab.processes import Process
from tests.support.waiting import DEADLINE_S

SEQUENTIAL = ("get new", "get held", "then", "ready held", "drop", "hold group", "join")
CONCURRENT = (*SEQUENTIAL, "start new", "start held", "start join")
TASKS, ACTIONS = 2, 7
REPORTED = (
    [("get new", 0), ("finish", 0), ("get new", 0), ("finish", 1)],
    [("hold group", 0), ("finish", 0), ("get new", 0), ("finish", 1), ("join", 0)],
)
"""A status endpoint's two requests, and a wait for a member of a group that the process holds."""


def generate(count, kinds=CONCURRENT):
    chosen = list(REPORTED)
    for rng in map(random.Random, range(count)):
        actions = [(rng.choice(kinds), rng.randrange(TASKS)) for _ in range(ACTIONS)]
        for task in range(TASKS):
            actions.insert(rng.randint(0, len(actions)), ("finish", task))
        chosen.append(actions)
    return [
        {"values": [number, "failure" if number % 3 == 0 else "success"], "actions": actions}
        for number, actions in enumerate(chosen)
    ]


def expected(order):
    values, finished, outcomes = order["values"], set(), []
    for action, task in order["actions"]:
        if action == "finish":
            finished.add(task)
        elif action in ("get new", "get held"):
            outcomes.append(values[task] if task in finished else "timeout")
        elif action in ("start new", "start held"):
            outcomes.append(values[task])
        elif action == "then":
            outcomes.append([values[task], 1])
        elif action == "ready held":
            outcomes.append(task in finished)
        elif action in ("join", "start join"):
            outcomes.append(values if len(finished) == TASKS or action == "start join" else "timeout")
    return outcomes


def start(directory, style, url, command, argument, *, python=sys.executable, patience_s=DEADLINE_S / 2):
    arguments = [
        python,
        str(Path(__file__).with_name("program.py")),
        style,
        url,
        command,
        json.dumps(argument),
    ]
    log_path = directory / f"{style}-{uuid.uuid4().hex[:8]}.log"
    return Process(arguments, log_path=log_path, env={"PATIENCE_S": str(patience_s)}, directory=directory)


def outcomes_of(process):
    with process:
        assert process.wait(DEADLINE_S) == 0, process.log_tail()
    return process.wait_for_event("done")["outcomes"]


def assert_every_wait_ends_as_it_must(directory, style, url, count, **options):
    orders = generate(count)
    found = outcomes_of(start(directory, style, url, "orders", orders, **options))
    wrong = [(order, got) for order, got in zip(orders, found, strict=True) if got != expected(order)]
    assert not wrong, f"{len(wrong)} of {len(orders)}, such as {wrong[0]} instead of {expected(wrong[0][0])}"


def assert_both_processes_get_results_after_a_fork(directory, style, url, **options):
    reports = outcomes_of(start(directory, style, url, "fork", 10, **options))
    assert reports == [{"inherited": "inherited", "new": list(range(10)), "kept": 0}] * 2
