"""A restore's downloads overlap, within bounds, and arrive in order."""

import threading

import pytest

from tests.support.waiting import DEADLINE_S
from tq.broker.offline.read_ahead import BYTES_MAX, REQUESTS_MAX, read_ahead


def test_requests_overlap_and_their_results_keep_their_order():
    names, together = [str(n) for n in range(REQUESTS_MAX)], threading.Barrier(REQUESTS_MAX)

    def read(name):
        together.wait(DEADLINE_S)
        return name.encode()

    assert list(read_ahead(read, ((name, 1) for name in names))) == [name.encode() for name in names]


@pytest.mark.parametrize(("size", "ahead"), [(1, REQUESTS_MAX), (BYTES_MAX // 4, 4), (2 * BYTES_MAX, 1)])
def test_it_reads_only_so_far_ahead_of_the_consumer(size, ahead):
    requested = []
    contents = read_ahead(requested.append, ((str(n), size) for n in range(1_000)))
    next(contents)
    contents.close()
    assert len(requested) == ahead


def test_an_error_is_raised_only_when_its_object_is_needed():
    contents = read_ahead({"first": b"1"}.__getitem__, [("first", 1), ("missing", 1)])
    assert next(contents) == b"1"
    with pytest.raises(KeyError):
        next(contents)
