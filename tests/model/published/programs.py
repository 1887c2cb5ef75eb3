"""Generates programs, and says which values an undisturbed run has at each point. It imports nothing from tq.

Each branch publishes rising numbers under a name of its own, and all branches add to the count `done`.
"""

import random
from itertools import count
from typing import NamedTuple

PUBLISH, COUNT, SLEEP, GATHER, GUARD = "publish", "count", "sleep", "gather", "guard"
STEP, FLAKY, CAUGHT, LOSER = "step", "flaky", "caught", "loser"
"""A step that returns, one that fails once, one whose failure is handled, and one that loses a race."""
DEPTH_MAX = 3


class Statement(NamedTuple):
    """One statement. `before` and `after` are the values of its branch's `name` around it, or 0."""

    kind: str
    number: int
    name: str
    before: int
    after: int
    blocks: tuple


class Program:
    """The blocks between which a task continues as new, and the last values of an undisturbed run."""

    def __init__(self, seed):
        self.seed = seed
        self._rng = random.Random(seed)
        self._numbers = count(1)
        self.is_blocking = self._rng.random() < 0.25
        self.last_values = {}
        self.rounds = [self._block("main", 0, False) for _ in range(self._rng.choice((1, 1, 2)))]

    def _block(self, name, depth, is_in_step):
        length = self._rng.randint(1, 3) if depth else self._rng.randint(3, 6)
        return tuple(self._statement(name, depth, is_in_step) for _ in range(length))

    def _statement(self, name, depth, is_in_step):
        kinds = [PUBLISH] * 4 + [SLEEP] + [COUNT] * 3 * (not is_in_step)
        if depth < DEPTH_MAX:
            kinds += [STEP, STEP, FLAKY, CAUGHT, GUARD]
        if depth < 2 and not (self.is_blocking or is_in_step):
            kinds += [GATHER, GATHER, LOSER]
        kind, number, blocks = self._rng.choice(kinds), next(self._numbers), ()
        before = self.last_values.get(name, 0)
        if kind in (PUBLISH, LOSER):
            self.last_values[name] = number
        elif kind == COUNT:
            self.last_values["done"] = self.last_values.get("done", 0) + 1
        elif kind == GATHER:
            blocks = tuple(self._block(f"{number}{each}", depth + 1, False) for each in "abc")
        elif kind != SLEEP:
            blocks = (self._block(name, depth + 1, is_in_step or kind != GUARD),)
        return Statement(kind, number, name, before, self.last_values.get(name, 0), blocks)
