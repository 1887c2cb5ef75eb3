"""The rules between a task's limits, which hold for every client."""

import pytest

from tq.errors import BadRequest
from tq.messages import Recall, Settle, SettleItem, Submit
from tq.model.task import BreakerSpec, Cause, ConcurrencySpec, FlowSpec, RateSpec, TaskSpec
from tq.protocol.split import split_push
from tq.protocol.validate import check_request

ID = bytes(16)


def submit(flow):
    return Submit((TaskSpec(ID, "a", flow=flow),))


def test_four_limits_of_each_kind_are_accepted():
    flow = FlowSpec(breaker=BreakerSpec(1, 1)).with_limits([ConcurrencySpec(1)] * 4, [RateSpec(1)] * 4)

    assert check_request(submit(flow)) == submit(flow)


@pytest.mark.parametrize(
    ("flow", "text"),
    [
        (FlowSpec(more_concurrency=(ConcurrencySpec(1),)), "needs a first concurrency limit"),
        (FlowSpec(1, more_concurrency=(ConcurrencySpec(1, is_ordered=True),)), "must be the task's first"),
        (FlowSpec(more_rates=(RateSpec(1),)), "needs a first rate"),
        (FlowSpec().with_limits([], [RateSpec(1, name="x")] * 2), "two limits named 'x'"),
        (FlowSpec().with_limits([], [RateSpec(1)] * 5), "more_rates: 4 items"),
        (FlowSpec(breaker=BreakerSpec(0, 1)), "breaker.failures"),
    ],
)
def test_invalid_limits_are_rejected(flow, text):
    with pytest.raises(BadRequest, match=text):
        check_request(submit(flow))


def test_only_an_error_or_a_snooze_can_pause():
    check_request(Settle((SettleItem(ID, 1, Cause.SNOOZED, pause="*"),)))
    with pytest.raises(BadRequest, match="pause: needs the cause ERROR or SNOOZED"):
        check_request(Settle((SettleItem(ID, 1, Cause.DONE, pause="*"),)))


def test_large_recall_is_split():
    assert split_push(Recall(((ID, 1), (ID, 2)))) == (Recall(((ID, 1),)), Recall(((ID, 2),)))
