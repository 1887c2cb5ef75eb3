"""A warm wait gives back Django's connection, as the end of a run does."""

import pytest

from tests.support.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("how", "runs", "is_connected"), [("query", 2, False), ("iterator", 2, True), ("atomic", 3, True)]
)
def test_the_connection_stays_only_for_an_iterator_and_a_transaction_ends_the_run(
    store, worker, how, runs, is_connected
):
    store.Order.objects.create(note="row")

    result = store.wait_after_query.send(how).result(DEADLINE_S)

    assert result == {"runs": runs, "is_connected": is_connected}


def test_an_async_task_gives_back_its_connection(store, worker):
    assert store.await_after_query.send().result(DEADLINE_S) == {"runs": 2, "is_connected": False}
