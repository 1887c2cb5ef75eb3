"""The rules of `tq/dialling/silence.py`. `silence.test.mjs` holds Node to the same file of cases.

A step is `[time in ms, kind, details...]`. The program is told of a `send`, of `data` with what is then still
awaited, that it is `block`ed until some time, or that its send buffer will `drain` until then. Unsafe
requests may `expire`. A question ends with an `answer` or a `failure`. Every other kind is the next
action, which must fall on that very time. `end` expects that there has been none.

A case with `listed` addresses is connected to `node`, or else to the first. Unless the case has a `welcome`,
that node gave the address `n1:1` and term 5.
"""

import json
from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.paths import ROOT
from tq.dialling.leader_inquiry import LeaderInquiry
from tq.dialling.routes import Dial, Endpoint, Failure
from tq.dialling.silence import Action, Awaited, Silence, Timeouts
from tq.protocol.events import Welcomed

CASES = json.loads((ROOT / "tests/conformance/vectors/silence.json").read_text())


class Program:
    """Does on a virtual clock what a connection does."""

    def __init__(self, case):
        times = case["timeouts"]
        seconds = [times.get(name, inf) / 1000 for name in ("ping_ms", "answer_ms", "idle_ms")]
        self.silence = Silence(Timeouts(*seconds, times.get("counts_while_idle", False)), 0)
        if listed := case.get("listed"):
            own = Dial.of(case.get("node", listed[0]))
            own.listed = [Dial.of(each).route for each in listed]
            welcome = Welcomed(1, "node", **case.get("welcome", {"term": 5, "address": "n1:1"}))
            self.silence.inquiry = LeaderInquiry.of(own, welcome)
        self.blocked_until_s = 0
        self.draining_until_s = -1
        self.is_repeatable = True
        self.question = None

    def next_action(self, until_ms):
        """Return the time and the kind of the first action up to then, or None."""
        while (now_s := max(self.silence.due_s, self.blocked_until_s)) * 1000 < until_ms + 0.5:
            is_draining = now_s <= self.draining_until_s
            action = self.silence.check(now_s, is_draining=is_draining, is_repeatable=self.is_repeatable)
            self.question = self.silence.question or self.question
            if action is not Action.WAIT:
                return round(now_s * 1000), action
        return None

    def play(self, at_ms, kind, *details):
        assert self.next_action(at_ms) == ((at_ms, kind) if kind in set(Action) else None)
        match kind, *details:
            case "ask", address, reach_ms:
                dial, timeout_s = self.question
                assert (str(dial.address), dial.reach_s * 1000, timeout_s * 500) == (
                    address,
                    reach_ms,
                    reach_ms,
                )
            case "leave", *successor:
                assert self.silence.successor == "".join(successor)
            case "answer", fields:
                self.silence.answered(self.question, Welcomed(1, "node", **fields), at_ms / 1000)
            case "failure", how:
                self.question.dial.failure = Failure.SILENT if how == "silent" else None
                self.question.dial.reached = Endpoint(2, ("127.0.0.1", 1)) if how == "frozen" else None
                self.silence.answered(self.question, None, at_ms / 1000)
            case "send", *request:
                self.is_repeatable &= request != [{"unsafe": True}]
                self.silence.expect(at_ms / 1000)
            case ("expire",):
                self.is_repeatable = True
            case "data", awaited:
                self.silence.heard(at_ms / 1000, Awaited(awaited))
            case "block", until_ms:
                self.blocked_until_s = until_ms / 1000
            case "drain", until_ms:
                self.draining_until_s = until_ms / 1000
            case _:
                assert kind in ("ping", "end")


@pytest.mark.parametrize(
    "case", [each for each in CASES if each.get("only") != "node"], ids=lambda case: case["name"]
)
def test_shared_case(case):
    program = Program(case)
    for step in case["steps"]:
        program.play(*step)


ANSWERS = st.fixed_dictionaries(
    {
        "term": st.integers(0, 7),
        "address": st.sampled_from(["n1:1", "n2:1"]),
        "leader": st.sampled_from(["", "n1:1", "n2:1", "n3:1"]),
    }
)
RESULTS = st.tuples(st.just("answer"), ANSWERS) | st.tuples(
    st.just("failure"), st.sampled_from(["silent", "refused", "frozen"])
)


@given(st.data(), st.sampled_from([["a:1"], ["a:1", "b:1", "c:1"]]), st.booleans())
def test_a_node_is_left_at_its_timeout_unless_an_answer_names_a_later_leader(data, listed, is_unsafe):
    program = Program({"timeouts": {"ping_ms": 5000, "answer_ms": 5000}, "listed": listed})
    program.play(0, "send", {"unsafe": is_unsafe})
    questions, is_replaced = 0, False

    while (step := program.next_action(10_000))[1] is not Action.LEAVE:
        if step[1] is Action.ASK:
            assert not is_replaced
            questions += 1
            kind, result = data.draw(RESULTS)
            is_replaced = kind == "answer" and result["term"] > 5 and result["leader"] in ("n2:1", "n3:1")
            took_s = program.question.dial.reach_s if result == "silent" else 0
            if program.silence.due_s <= step[0] / 1000 + took_s + 0.001:
                return  # the connection's own check would come first
            program.play(step[0] + 1000 * took_s, kind, result)

    assert bool(program.silence.successor) == is_replaced
    assert (is_replaced and not is_unsafe) or step[0] == 10_000
    assert questions <= 40
