"""Every request has one complete row in `tests/support/samples.py`."""

from typing import get_args

import pytest

from tests.support.samples import ROWS, SAMPLES, Samples
from tq import messages as m
from tq.protocol.operations import OPERATIONS, Scope


def missing_from(sample):
    request = type(sample.request)
    has_only_defaults = sample.request == tuple(request._field_defaults.values())
    if sample.in_engine is None and not has_only_defaults:
        yield f"give {request.__name__} `in_engine`: a request that takes effect in a prepared engine"
    if sample.evidence is None and OPERATIONS[request].scope is not Scope.CLUSTER:
        yield f"give {request.__name__} `evidence` that it acts on the caller's namespace"


def test_every_request_has_exactly_one_row():
    rows = [SAMPLES[request] for request in get_args(m.Request)]

    assert len(rows) == len(ROWS), "remove the repeated or obsolete row"


def test_every_row_is_complete():
    assert [advice for sample in ROWS for advice in missing_from(sample)] == []


def test_a_missing_row_is_named():
    with pytest.raises(KeyError, match="add a row for Cancel to tests/support/samples.py"):
        Samples()[m.Cancel]


@pytest.mark.parametrize("field", ["in_engine", "evidence"])
def test_a_missing_field_is_named(field):
    (advice,) = missing_from(SAMPLES[m.Cancel]._replace(**{field: None}))

    assert f"give Cancel `{field}`" in advice
