"""The rules of `tq/dialling/DESIGN.md`. `dialling.test.mjs` holds Node to the same file of cases."""

import json
import random
from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.paths import ROOT
from tq.dialling.routes import KEEP_ANSWER_S, KEEP_REFUSALS_MAX, Dial, Endpoint, Failure
from tq.dialling.selector import NodeSelector, parse_addresses
from tq.errors import AuthenticationFailed, BrokerUnavailable, NotLeader, Outcome

CASES = json.loads((ROOT / "tests/conformance/vectors/dialling.json").read_text())
FOUND = [Endpoint(2, ("127.0.0.1", 1))]


def play(selector, dial, outcome, leader="", hosts=()):
    """Tell the selector what a pool would, and return whether the call ends with an error."""
    dial.found([Endpoint(2, (host, 1)) for host in hosts or [dial.address.host]], 0)
    dial.reached = None if outcome in ("silent", "refused") else dial.endpoints[0]
    dial.failure = Failure(outcome) if outcome in ("silent", "untrusted") else None
    if outcome in ("leader", "follower", "lost", "replaced"):
        selector.connected()
    if outcome == "replaced":
        dial.successor = leader
    if outcome == "follower":
        selector.review(dial, NotLeader(leader=leader))
        selector.redirect(dial.address, leader)
    elif outcome != "leader":
        kind = AuthenticationFailed if outcome in ("untrusted", "wrong key") else BrokerUnavailable
        error = selector.review(dial, kind(f"{dial.address} is {outcome}"))
        selector.failed(dial.address, random.Random(1), error)
        return error.outcome is Outcome.REJECTED
    return False


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_shared_case(case):
    now_s = 0
    selector = NodeSelector(parse_addresses(case["addresses"]), lambda: now_s)
    for step in case["steps"]:
        now_s += step.get("after_ms", 0) / 1000
        dial = selector.next_dial()
        assert (str(dial.address), dial.reach_s * 1000) == (step["dial"], step["reach_ms"] or inf)
        is_final = play(selector, dial, step["outcome"], step.get("leader", ""), case.get("hosts"))
        assert is_final == step.get("is_final", False)
        assert dial.endpoints[0].sockaddr[0] == step.get("host", dial.address.host)


@given(st.data(), st.sampled_from([3, 5, 7]), st.floats(0, 3), st.floats(0.01, 0.7))
def test_any_faulty_minority_leaves_the_leader_within_a_default_timeout(data, size, election_s, round_trip_s):
    nodes = parse_addresses([f"n{number}:1" for number in range(size)])
    leader, *others = data.draw(st.permutations(nodes))
    kinds = st.sampled_from(["silent", "refused", "untrusted"])
    faults = {node: data.draw(kinds) for node in others[: size // 2]}
    former = data.draw(st.sampled_from(["", *(str(each) for each in faults if faults[each] != "untrusted")]))
    now_s = 0
    selector = NodeSelector(nodes, lambda: now_s)

    while now_s < 30:
        dial = selector.next_dial()
        outcome = "silent" if dial.reach_s < round_trip_s else faults.get(dial.address, "follower")
        now_s += min(dial.reach_s, 5) if outcome == "silent" else 3 * round_trip_s
        if (dial.address, outcome) == (leader, "follower") and now_s >= election_s:
            break
        assert not play(selector, dial, outcome, str(leader) if now_s >= election_s else former)

    assert now_s < 30


def test_attempts_that_meet_one_bad_certificate_together_all_go_on():
    selector = NodeSelector(parse_addresses("a,b"), lambda: 0)
    dials = [selector.next_dial() for _ in range(3)]
    assert [play(selector, dial, "untrusted") for dial in dials] == [False] * 3


def test_an_error_keeps_what_an_attempt_that_was_cut_short_cannot_know():
    selector = NodeSelector(parse_addresses("a:1,b:1,c:1"), lambda: 0)
    for outcome in ("untrusted", "follower", "silent"):
        play(selector, selector.next_dial(), outcome)
    selector.review(selector.next_dial(), BrokerUnavailable("a:1 had no time"), is_cut_short=True)

    error = selector.explained(BrokerUnavailable("c:1 is silent"))

    assert error.text == "c:1 is silent; a:1 is untrusted; b:1 is not the leader"


def test_only_a_slow_answer_is_kept_and_only_while_it_works():
    dial = Dial.of("a:1")
    dial.route.looked_up(FOUND, 0, 0.01)
    assert not dial.route.kept(0.02)
    dial.route.looked_up(FOUND, 0, 5)
    assert dial.route.kept(6) == FOUND
    assert not dial.route.kept(5 + KEEP_ANSWER_S)
    dial.tcp_failed(ConnectionRefusedError(), 1)
    assert not dial.route.kept(6)


def test_a_slow_answer_for_the_only_address_outlasts_a_few_refusals():
    dial = NodeSelector(parse_addresses("a:1"), lambda: 0).next_dial()
    for _ in range(2):
        dial.route.looked_up(FOUND, 0, 5)
        for _ in range(KEEP_REFUSALS_MAX + 1):
            assert dial.route.kept(6) == FOUND
            dial.tcp_failed(ConnectionRefusedError(), 1)
        assert not dial.route.kept(6)


def test_both_families_of_one_host_count_once():
    route = Dial.of("localhost:1").route
    route.looked_up([*FOUND, Endpoint(10, ("::1", 1))], 0, 0)
    assert route.host_count == 1
