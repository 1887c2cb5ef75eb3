"""Ordinary programs, drawn from a seed over independent dimensions."""

from __future__ import annotations

import json
from dataclasses import MISSING, asdict, dataclass, fields
from random import Random
from typing import TypeVar

T = TypeVar("T")

SEED = 1
PROGRAMS = 400
"""The corpus of the test."""
PERSISTENT = 6
"""A failure that is repeated this often outlasts every program's retries."""
MANY_COMMANDS = 200
TIMEOUTS_MAX = 6
"""Per program. Each takes most of a second."""
RETRIED = frozenset({"error", "retry later", "exit", "timeout"})
"""The failures that use a retry."""
EXCEPTIONS = frozenset({"error", "retry later", "fatal", "not retried", "snooze"})
"""The failures that a batch handler can return for one item."""

# Each dimension maps its values to their weights.
EXECUTORS = {"thread": 3, "async": 2, "process": 2}
CONCURRENCIES = {"fixed": 3, "auto": 2}
RETRIES = {0: 4, 1: 2, 2: 3}
SHAPES = {
    "plain": 10,
    "batch that raises": 8,
    "batch that returns errors": 2,
    "steps": 1,
    "steps of pending items": 3,
    "steps with fallbacks": 1,
    "steps with sleeps": 1,
    "child tasks": 1,
}
ITEMS = {2: 1, 3: 1, 6: 2}
FAILURES = {
    "error": 6,
    "timeout": 6,
    "fatal": 2,
    "retry later": 1,
    "snooze": 1,
    "not retried": 1,
    "exit": 1,
    "bad result": 1,
    "crash": 1,
}
STALLS = {"sleep": 1, "command": 1, "lock": 1, "context manager": 1, "import": 2, "comprehension": 2}
COMMAND_COUNTS = {1: 5, 3: 1, MANY_COMMANDS: 2}
OUTPUTS = {"inherited": 4, "pipe": 1, "file": 1, "discarded": 1, "sys.stdout": 3, "descriptor 1": 3}


@dataclass(frozen=True)
class Command:
    """The commands that each call starts together, and then waits for.

    output: where their standard output goes. For "sys.stdout" and "descriptor 1", the task points that
        at a file.
    loses_worker: the worker is killed while the first one runs.
    """

    count: int = 1
    output: str = "inherited"
    merges_stderr: bool = False
    exit_code: int = 0
    is_detached: bool = False
    loses_worker: bool = False


@dataclass(frozen=True)
class Program:
    """A task that works on `items`: the items of a batch, its steps or its children.

    failures: how the first calls for a faulty item end. Later calls succeed.
    faulty_item: the only faulty one, or None if all are.
    stall: what a call is doing when it times out.
    """

    number: int
    executor: str
    concurrency: str
    retries: int
    shape: str
    items: int = 1
    failures: tuple[str, ...] = ()
    faulty_item: int | None = None
    stall: str | None = None
    command: Command | None = None

    @property
    def name(self) -> str:
        return f"program-{self.number}"

    @property
    def is_batch(self) -> bool:
        return self.shape.startswith("batch")

    @property
    def faulty_items(self) -> int:
        return self.items if self.faulty_item is None else 1

    @property
    def loses_worker(self) -> bool:
        return self.command is not None and self.command.loses_worker

    @property
    def has_many_commands(self) -> bool:
        return self.command is not None and self.command.count == MANY_COMMANDS

    def outcome(self, item: int, call: int) -> str:
        """How an item's call ends. Both count from 0."""
        is_faulty = self.faulty_item in (None, item)
        return self.failures[call] if is_faulty and call < len(self.failures) else "success"

    def __str__(self) -> str:
        given = [
            f"{field.name}={getattr(self, field.name)!r}"
            for field in fields(self)[1:]
            if field.default is MISSING or getattr(self, field.name) != field.default
        ]
        return f"{self.name}: {', '.join(given)}"


def generate(seed: int, programs: int) -> list[Program]:
    """A longer corpus begins with the shorter one of the same seed."""
    random = Random(seed)
    corpus: list[Program] = []
    for number in range(programs):
        program = _draw(random, number)
        while not (_is_possible(program) and _is_deterministic(program)):
            program = _draw(random, number)
        corpus.append(program)
    return corpus


def dumps(programs: list[Program]) -> str:
    return json.dumps([asdict(program) for program in programs])


def loads(text: str) -> list[Program]:
    programs = []
    for values in json.loads(text):
        command = values["command"] and Command(**values["command"])
        programs.append(Program(**values | {"failures": tuple(values["failures"]), "command": command}))
    return programs


def _draw(random: Random, number: int) -> Program:
    shape = _choose(random, SHAPES)
    items = 1 if shape == "plain" else _choose(random, ITEMS)
    length = _choose(random, {0: 2, 1: 5, 2: 1, 3: 1, PERSISTENT: 2})
    if length == PERSISTENT:
        failures = (_choose(random, FAILURES),) * length
    else:
        failures = tuple(_choose(random, FAILURES) for _ in range(length))
    return Program(
        number,
        executor=_choose(random, EXECUTORS),
        concurrency=_choose(random, CONCURRENCIES),
        retries=_choose(random, RETRIES),
        shape=shape,
        items=items,
        failures=failures,
        faulty_item=random.randrange(items) if items > 1 and random.random() < 0.5 else None,
        stall=_choose(random, STALLS) if "timeout" in failures else None,
        command=_draw_command(random) if random.random() < (0.7 if shape == "plain" else 0.1) else None,
    )


def _draw_command(random: Random) -> Command:
    is_detached = random.random() < 0.4
    return Command(
        count=_choose(random, COMMAND_COUNTS),
        output=_choose(random, OUTPUTS),
        merges_stderr=random.random() < 0.25,
        exit_code=_choose(random, {0: 3, 3: 1}),
        is_detached=is_detached,
        loses_worker=is_detached and random.random() < 0.6,
    )


def _choose(random: Random, weights: dict[T, int]) -> T:
    return random.choices(list(weights), list(weights.values()))[0]


def _is_possible(program: Program) -> bool:
    """Whether the program is one that a user could write, and is quick to run."""
    failures, command = program.failures, program.command
    owns_process = program.executor == "process"
    if "crash" in failures and not owns_process:
        return False
    if command and command.output in ("sys.stdout", "descriptor 1") and not owns_process:
        return False
    if program.executor == "async" and program.stall not in (None, "sleep", "command"):
        return False  # the others block the event loop
    if program.shape == "batch that returns errors" and not EXCEPTIONS.issuperset(failures):
        return False
    if program.has_many_commands and (program.items > 1 or len(failures) > 1):
        return False
    return failures.count("timeout") * program.faulty_items <= TIMEOUTS_MAX


def _is_deterministic(program: Program) -> bool:
    """Whether the program does the same however its processes are scheduled."""
    failures = program.failures
    if "crash" in failures and (failures.count("crash") > 1 or program.items > 1):
        return False  # a task that crashes again is run alone, which disturbs the other programs
    if program.has_many_commands or program.loses_worker:
        # These get workers of their own.
        if program.concurrency == "auto" or "crash" in failures:
            return False
        if program.loses_worker and (program.items > 1 or program.command.count > 1):
            return False
    if program.concurrency == "auto":
        # A failure uses no retry if the slots happen to be growing, so the retries must not run out.
        retried = sum(failure in RETRIED for failure in failures) * program.faulty_items
        if 0 < program.retries < retried or program.shape == "batch that raises":
            return False
    if program.shape == "batch that raises":
        # Items that are retried without the others would form batches by their time of arrival.
        fails_once = len(failures) <= 1 and (program.faulty_items == 1 or program.retries == 0)
        is_persistent = len(failures) == PERSISTENT and "snooze" not in failures
        return fails_once or (is_persistent and program.retries <= 1)
    return True
