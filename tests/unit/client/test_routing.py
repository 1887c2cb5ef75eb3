"""Address parsing, node selection, backoff and retry rules."""

import random
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tq import messages
from tq.dialling.selector import (
    BACK_OFF_CAP_S,
    HINT_REACH_S,
    ROUND_S,
    ROUND_SKIPS_MAX,
    SEARCH_IDLE_S,
    Address,
    NodeSelector,
    RetryState,
    back_off_s,
    parse_addresses,
)
from tq.errors import (
    BadRequest,
    BrokerUnavailable,
    InvalidStatus,
    NotLeader,
    Outcome,
    OutcomeUnknown,
    PermissionDenied,
    QueueFull,
    TqError,
)
from tq.model.parsing import ADDRESSES_MAX
from tq.protocol.operations import OPERATIONS, Idempotency, requests_where

A, B, C = Address("a", 1), Address("b", 2), Address("c", 3)


class Half:
    def random(self) -> float:
        return 0.5


# ---------------------------------------------------------------- addresses


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("127.0.0.1:6379,127.0.0.1:6380", [("127.0.0.1", 6379), ("127.0.0.1", 6380)]),
        ("tq://b1:7000, b2 ,b3:1", [("b1", 7000), ("b2", 6379), ("b3", 1)]),
        ("tq://a,tq://b", [("a", 6379), ("b", 6379)]),
        ("[::1]:80,[fe80::2]", [("::1", 80), ("fe80::2", 6379)]),
        ("a:1,a:1,b", [("a", 1), ("b", 6379)]),
        (["a:1", "b:2,c"], [("a", 1), ("b", 2), ("c", 6379)]),
    ],
)
def test_address_list_is_read_in_order(text: str | list[str], expected: list[tuple[str, int]]) -> None:
    assert list(parse_addresses(text)) == expected


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("", "no broker address"),
        (" , ", "no broker address"),
        ([], "no broker address"),
        ("a,,b", "empty"),
        ("a,tq://", "empty"),
        ("a:0", "'0'"),
        ("good:1,bad:65536", "'bad:65536'"),
        ("a:+5", "'+5'"),
        ("a:\u0661", "'\u0661'"),
        ("a:", "''"),
        (":6379", "no host"),
        ("::1", "brackets"),
        ("[::1", "[address]:port"),
        ("[::1]x", "[address]:port"),
        ("[]:5", "no host"),
        ("redis://a:1", "redis://a:1"),
        ("user@a:1", "***@a:1"),
        ("a b:1", "a b:1"),
        (["a"] * (ADDRESSES_MAX + 1), str(ADDRESSES_MAX)),
    ],
)
def test_bad_address_list_is_refused_naming_the_part(text: str | list[str], word: str) -> None:
    with pytest.raises(BadRequest) as caught:
        parse_addresses(text)
    assert word in caught.value.text


@given(
    st.lists(
        st.tuples(st.from_regex(r"[a-z0-9.:]{1,20}", fullmatch=True), st.integers(1, 65535)),
        min_size=1,
        max_size=9,
    )
)
def test_address_written_out_reads_as_itself(pairs: list[tuple[str, int]]) -> None:
    addresses = [Address(host, port) for host, port in pairs]
    assert parse_addresses([str(address) for address in addresses]) == tuple(dict.fromkeys(addresses))


# ---------------------------------------------------------------- node selection


def stopped_clock() -> float:
    return 0.0


def test_every_node_is_tried_without_a_pause_before_the_first_pause() -> None:
    rotation, seen, pauses = NodeSelector([A, B, C], stopped_clock), [], []
    for _ in range(6):
        seen.append(rotation.current)
        pauses.append(rotation.failed(rotation.current, Half()))

    assert seen == [A, B, C, A, B, C]
    assert [pause > 0 for pause in pauses] == [False, False, True] * 2
    assert pauses[5] > pauses[2]


def test_connection_that_worked_resets_the_pauses() -> None:
    rotation = NodeSelector([A], stopped_clock)
    first = rotation.failed(A, Half())
    assert rotation.failed(A, Half()) > first
    rotation.connected()
    assert rotation.failed(A, Half()) == first


def test_leader_hint_is_followed_also_outside_the_list_and_dropped_when_it_fails() -> None:
    rotation = NodeSelector([A, B], stopped_clock)
    rotation.redirect(A, "elsewhere:9")
    assert rotation.current == Address("elsewhere", 9)
    rotation.failed(rotation.current, Half())
    assert rotation.current == A
    rotation.redirect(A, "b:2")
    assert rotation.current == B


def test_leader_that_only_the_nodes_can_reach_is_looked_for_in_the_list() -> None:
    rotation, asked = NodeSelector([A, B, C], stopped_clock), []
    while rotation.current != C:
        asked.append(rotation.current)
        if rotation.current in (A, B):
            rotation.connected()
            rotation.redirect(rotation.current, "inside:9")
        else:
            rotation.failed(rotation.current, Half())

    assert asked == [A, Address("inside", 9), A, B]


INSIDE = Address("inside", 9)


def selector_behind_a_proxy(now_s=stopped_clock):
    selector = NodeSelector([A], now_s)
    selector.redirect(A, str(INSIDE))
    assert (selector.current, selector.reach_s) == (INSIDE, HINT_REACH_S)
    selector.failed(INSIDE, Half())
    return selector


def skips_before_the_hint(selector):
    for skips in range(100):
        selector.redirect(A, str(INSIDE))
        if selector.current == INSIDE:
            return skips
        selector.connected()
    return None


def test_unreachable_hint_is_skipped_and_then_retried_with_more_patience() -> None:
    selector, timeouts, pauses = selector_behind_a_proxy(), [], []
    for _ in range(6):
        pauses.append(selector.search_pause_s(Half()))
        assert skips_before_the_hint(selector) == ROUND_SKIPS_MAX
        timeouts.append(selector.reach_s / HINT_REACH_S)
        selector.failed(INSIDE, Half())

    assert timeouts == [2, 4, 8, 16, 16, 16]
    assert [pause / pauses[0] for pause in pauses] == [1, 2, 4, 8, 16, 16]


def test_slow_redirects_end_a_round_early_and_an_old_search_starts_over() -> None:
    clock = [0.0]
    selector = selector_behind_a_proxy(lambda: clock[0])
    clock[0] += ROUND_S
    assert skips_before_the_hint(selector) == 0
    selector.failed(INSIDE, Half())

    clock[0] += SEARCH_IDLE_S
    assert skips_before_the_hint(selector) == ROUND_SKIPS_MAX
    assert selector.reach_s == 2 * HINT_REACH_S


def test_hint_that_became_reachable_is_followed_at_once_again() -> None:
    selector = selector_behind_a_proxy()
    skips_before_the_hint(selector)
    selector.connected()
    selector.leave(INSIDE)
    assert skips_before_the_hint(selector) == 0
    assert selector.search_pause_s(Half()) is None


def test_only_a_redirect_to_an_unreachable_leader_is_blamed_on_the_route() -> None:
    selector, error = selector_behind_a_proxy(), NotLeader("the leader is n2")
    assert "inside:9 cannot be reached from here" in selector.explained(error).text
    selector.redirect(A, "")
    assert selector.explained(error) is error


@pytest.mark.parametrize("leader", ["", "not an address", "a:1"])
def test_hint_that_leads_nowhere_new_means_the_next_node(leader: str) -> None:
    rotation = NodeSelector([A, B], stopped_clock)
    rotation.redirect(A, leader)
    assert rotation.current == B


def test_late_failure_of_a_node_left_already_changes_nothing() -> None:
    rotation = NodeSelector([A, B, C], stopped_clock)
    rotation.leave(A)
    rotation.leave(A)
    assert rotation.current == B


@given(st.integers(0, 10_000), st.integers(0, 2**32))
def test_back_off_is_between_half_and_whole_of_a_capped_doubling(attempt: int, seed: int) -> None:
    pause = back_off_s(attempt, random.Random(seed))
    assert 0 < pause <= BACK_OFF_CAP_S
    assert pause >= min(BACK_OFF_CAP_S, 0.05 * 2 ** min(attempt, 16)) / 2


# ---------------------------------------------------------------- retries


def test_every_request_declares_its_idempotency() -> None:
    assert set(OPERATIONS) == set(get_args(messages.Request))


def test_only_these_requests_are_not_resent_when_the_outcome_is_unknown() -> None:
    assert requests_where(lambda op: op.idempotency is Idempotency.UNSAFE_WRITE) == {
        messages.Retry,
        messages.UpdateTask,
        messages.Purge,
        messages.Publish,
        messages.Backup,
        messages.Claim,
        messages.CancelMany,
        messages.ReplayMany,
        messages.RetryMany,
        messages.ForgetMany,
        messages.RemoveNode,
        messages.TransferLeadership,
        messages.DeleteNamespace,
    }


@pytest.mark.parametrize("kind", OPERATIONS)
def test_rejected_request_is_never_resent(kind: type[messages.Request]) -> None:
    error = InvalidStatus("no")
    with pytest.raises(InvalidStatus) as caught:
        RetryState(kind).pause_s(error, Half())
    assert caught.value is error


@pytest.mark.parametrize("kind", OPERATIONS)
def test_unavailable_request_is_resent_after_the_time_the_broker_said(
    kind: type[messages.Request],
) -> None:
    tries = RetryState(kind)
    assert 2.0 <= tries.pause_s(QueueFull("full", retry_after_ms=2000), Half()) <= 2.2
    assert 0 < tries.pause_s(BrokerUnavailable("gone"), Half()) < 1


@pytest.mark.parametrize("kind", OPERATIONS)
def test_unknown_outcome_is_resent_only_where_that_is_safe(kind: type[messages.Request]) -> None:
    tries, error = RetryState(kind), OutcomeUnknown("lost")
    if OPERATIONS[kind].idempotency is not Idempotency.UNSAFE_WRITE:
        assert tries.pause_s(error, Half()) > 0
    else:
        with pytest.raises(OutcomeUnknown) as caught:
            tries.pause_s(error, Half())
        assert caught.value is error


def test_fresh_leader_hint_is_followed_immediately_and_a_second_one_after_a_pause() -> None:
    tries = RetryState(messages.Submit)
    assert tries.pause_s(NotLeader(leader="b:2"), Half()) == 0
    assert tries.pause_s(NotLeader(leader="a:1"), Half()) > 0


def test_the_first_hint_is_followed_immediately_even_after_a_lost_connection() -> None:
    tries = RetryState(messages.Submit)
    for error in (OutcomeUnknown(), NotLeader(retry_after_ms=20)):
        assert tries.pause_s(error, Half()) > 0
    assert tries.pause_s(NotLeader(leader="b:2"), Half()) == 0


def test_pauses_that_the_broker_suggested_do_not_lengthen_the_next_backoff() -> None:
    tries = RetryState(messages.Submit)
    for _ in range(10):
        tries.pause_s(NotLeader(retry_after_ms=20), Half())
    assert tries.pause_s(OutcomeUnknown(), Half()) == RetryState(messages.Submit).pause_s(
        OutcomeUnknown(), Half()
    )


@pytest.mark.parametrize(("is_cluster", "backoffs"), [(True, 2), (False, 8)])
def test_the_only_address_is_tried_again_at_once_if_it_has_led_to_a_cluster(is_cluster, backoffs) -> None:
    selector = NodeSelector(parse_addresses("a:1"), lambda: 0)
    selector.connected(is_cluster=is_cluster)
    assert sum(selector.failed(selector.current, Half()) > 0 for _ in range(8)) == backoffs


def test_not_leader_without_a_hint_waits() -> None:
    assert RetryState(messages.Submit).pause_s(NotLeader(), Half()) > 0


def test_backoff_stays_short_during_an_election_and_then_grows() -> None:
    tries = RetryState(messages.Submit)
    pauses = [tries.pause_s(NotLeader(), Half()) for _ in range(40)]
    soon = [pause for place, pause in enumerate(pauses) if sum(pauses[:place]) < 2.4]
    assert max(soon) <= 0.2
    assert pauses[-1] > 1.0


@given(
    st.lists(
        st.sampled_from([BrokerUnavailable, QueueFull, OutcomeUnknown, NotLeader]), min_size=1, max_size=6
    )
)
def test_unknown_write_is_never_reported_as_unavailable(kinds: list[type[TqError]]) -> None:
    tries = RetryState(messages.Submit)
    for kind in kinds:
        tries.pause_s(kind("x"), Half())
    gave_up = tries.timeout_error(BrokerUnavailable("nobody there"))
    assert (gave_up.outcome is Outcome.UNKNOWN) == (OutcomeUnknown in kinds)


def test_read_that_was_not_answered_is_unavailable_because_it_changes_nothing() -> None:
    tries = RetryState(messages.GetStats)
    tries.pause_s(OutcomeUnknown("lost"), Half())
    assert tries.timeout_error().outcome is Outcome.UNAVAILABLE


@pytest.mark.parametrize("kind", [messages.Cancel, messages.Submit])
def test_rejection_after_an_unanswered_change_leaves_its_outcome_unknown(
    kind: type[messages.Request],
) -> None:
    tries = RetryState(kind)
    tries.pause_s(OutcomeUnknown("lost"), Half())

    with pytest.raises(OutcomeUnknown, match="lost.*PERMISSION_DENIED"):
        tries.pause_s(PermissionDenied("the key was taken back"), Half())
