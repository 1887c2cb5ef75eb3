"""Node asks who leads when its node falls silent, and repeats an unanswered attempt, on real sockets."""

import os
from contextlib import ExitStack

import pytest

from tests.conformance.node import evaluate
from tests.integration.client.balancer import first_pick_lost
from tests.integration.client.trio import Trio
from tq import messages

SEND = 'const app = new tq.App(); await app.external("mail").send();'


@pytest.fixture
def trio():
    with ExitStack() as stack:
        yield Trio(stack)


def run(source, *nodes):
    return evaluate(source, os.environ | {"TQ_BROKER_ADDR": ",".join(each.address for each in nodes)})


def test_a_send_goes_straight_to_the_leader_that_a_follower_names(trio):
    trio.replace_old(messages.Submit)
    run(SEND, *trio.nodes)
    assert [len(each.order) for each in trio.nodes] == [0, 0, 1]
    assert not trio.follower.requests


def test_a_leader_that_the_others_hear_is_not_left(trio):
    trio.silence_old(messages.Submit)
    with trio.answering_once(trio.follower, lambda: trio.follower.hellos):
        run(SEND, *trio.nodes)
    assert [len(each.order) for each in trio.nodes] == [1, 0, 0]


def test_a_request_that_is_unsafe_to_repeat_gets_its_reply_from_the_old_leader(trio):
    trio.replace_old(messages.Retry)
    retry = 'const it = await new tq.App().external("mail").send(); await it.cancel(); await it.retry();'
    # The second ping is that of the timeout, long after the question.
    with trio.answering_once(trio.old, lambda: trio.old.count(messages.Ping) >= 2):
        run(retry, *trio.nodes)
    assert (len(trio.follower.hellos), len(trio.new.hellos)) == (1, 0)


def test_the_only_address_is_tried_again_beside_a_pick_that_stays_silent(trio, linux):
    # An attempt that is not repeated fails after 5 s, and the program would then try again.
    source = 'await new tq.App({ sendTimeout: 4.9 }).external("mail").send();'
    with first_pick_lost(trio.old):
        run(source, trio.old)
    assert len(trio.old.order) == 1
