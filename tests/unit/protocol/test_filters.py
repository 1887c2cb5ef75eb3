"""No filter is dropped or widened on its way to a broker of any release."""

import random

import pytest

from tests.unit.protocol.cases import A
from tests.unit.protocol.pairs import open_pair
from tq import messages as m
from tq.errors import BadRequest, Unsupported
from tq.messages.filters import filter_of, with_filter
from tq.model.limits import PROTOCOL_FLOOR
from tq.model.task import CANCELLED, DEAD_LETTER
from tq.protocol.operations import OPERATIONS
from tq.protocol.versions import check_supported

VALUES = {
    "state": (DEAD_LETTER, CANCELLED),
    "task_type": ("echo",),
    "queue": ("mail",),
    "argument": (("n=40",), ("a=1", "b=2")),
    "metadata": (("plan",), ("a=1", "b=2")),
    "published": (("stage=paid",),),
    "key": ("acme",),
    "release": ("r1",),
    "since_ms": (5,),
    "until_ms": (9,),
    "fingerprint": ("00ff",),
    "parked": (True,),
    "top_level": (True,),
    "awaited_signal": ("go",),
    "root_causes": (True,),
    "older_than_ms": (7,),
    "as_of": (m.AsOf(1, 0),),
}
SELECTING = [request for request in OPERATIONS if "where" in request._fields]


def test_the_generator_knows_every_filter():
    assert tuple(VALUES) == m.TaskFilter._fields


def as_the_floor_reads(request):
    """The filters that the oldest supported broker applies."""
    names = VALUES.keys() & set(request._fields)
    if getattr(request, "task_ids", ()):
        names &= {"parked"}
    found = {name: value for name in names if (value := getattr(request, name))}
    if "fingerprint" in found and "state" in found:
        found["state"] = DEAD_LETTER
    found.pop("argument", None)  # it matches parts
    return {name: (value,) if name in ("metadata", "published") else value for name, value in found.items()}


@pytest.mark.parametrize("request_type", SELECTING, ids=lambda each: each.__name__)
def test_a_filter_arrives_whole_or_the_request_is_not_sent(request_type):
    rng, sent_to_the_floor = random.Random(request_type.__name__), 0
    for _ in range(300):
        names = rng.sample(list(VALUES), rng.choice((1, 1, 2, 3, len(VALUES))))
        given = {name: rng.choice(VALUES[name]) for name in names}
        request = m.Purge(given.setdefault("state", CANCELLED)) if request_type is m.Purge else request_type()
        if "task_ids" in request._fields and "root_causes" not in given and rng.random() < 0.3:
            request = request._replace(task_ids=(A,))
        request = with_filter(request, m.TaskFilter(**given))

        pair = open_pair()
        pair.peer.send_request(request)
        (event,) = pair.broker.receive(pair.peer.data_to_send())
        assert filter_of(event.request).given == given
        try:
            check_supported(request, PROTOCOL_FLOOR)
        except Unsupported:
            continue
        assert as_the_floor_reads(request) == given
        sent_to_the_floor += 1
    assert sent_to_the_floor or request_type is m.CountTasks


def test_two_values_of_one_filter_are_refused():
    with pytest.raises(BadRequest, match="queue: is given twice"):
        filter_of(m.CancelMany(queue="mail", where=m.TaskFilter(queue="other")))


@pytest.mark.parametrize("values", [{"key": "acme"}, {"weight": 3}, {"changes": ("burst",)}])
def test_an_older_broker_gets_no_override_that_it_would_apply_to_more(values):
    with pytest.raises(Unsupported, match=next(iter(values))):
        check_supported(m.SetLimit("queue", "work", **values), PROTOCOL_FLOOR)
