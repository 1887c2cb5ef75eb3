"""The rules of `tq/client/silence.py`. `silence.test.mjs` holds Node to the same file of cases.

A step is `[time in ms, kind, details...]`. The program is told of a `send`, of `data` with what is then still
awaited, that it is `block`ed until some time, or that its send buffer will `drain` until then. Every other
kind is the next action, which must fall on that very time. `end` expects that there has been none.
"""

import json
from math import inf

import pytest

from tests.support.paths import ROOT
from tq.client.silence import Action, Awaited, Silence, Timeouts

CASES = json.loads((ROOT / "tests/conformance/vectors/silence.json").read_text())


class Program:
    """Does on a virtual clock what a connection does."""

    def __init__(self, case):
        given = case["timeouts"]
        seconds = [given.get(name, inf) / 1000 for name in ("ping_ms", "answer_ms", "idle_ms")]
        self.silence = Silence(Timeouts(*seconds, given.get("counts_while_idle", False)), 0)
        self.blocked_until_s = 0
        self.draining_until_s = -1

    def next_action(self, until_ms):
        """Return the time and the kind of the first action up to then, or None."""
        while (now_s := max(self.silence.due_s, self.blocked_until_s)) * 1000 < until_ms + 0.5:
            action = self.silence.check(now_s, is_draining=now_s <= self.draining_until_s)
            if action is not Action.WAIT:
                return round(now_s * 1000), action
        return None

    def play(self, at_ms, kind, *details):
        if kind in set(Action):
            assert self.next_action(at_ms) == (at_ms, kind)
            return
        assert self.next_action(at_ms) is None
        match kind, *details:
            case ("send",):
                self.silence.expect(at_ms / 1000)
            case "data", awaited:
                self.silence.heard(at_ms / 1000, Awaited(awaited))
            case "block", until_ms:
                self.blocked_until_s = until_ms / 1000
            case "drain", until_ms:
                self.draining_until_s = until_ms / 1000
            case _:
                assert kind == "end"


@pytest.mark.parametrize(
    "case", [each for each in CASES if each.get("only") != "node"], ids=lambda case: case["name"]
)
def test_shared_case(case):
    program = Program(case)
    for step in case["steps"]:
        program.play(*step)
