"""Every waiter for a result gets it on the oldest Celery and the newest, and Redis gives no other answer."""

import pytest

from lab.processes import TCP_ONLY, broker_address
from lab.servers import RedisServer
from tests.support.brokers import start_broker
from tests.support.environments import sdk_environment
from tests.system.integrations.celery.waiting import orders

REDIS_PATIENCE_S = 5
"""Some of these waits never end on Redis."""


@pytest.fixture(scope="module", params=["celery==5.6.*", "celery"])
def python(request, tmp_path_factory):
    packages = (request.param, "gevent", "eventlet", "redis")
    return sdk_environment(tmp_path_factory.mktemp("env") / "env", *packages, extras=["celery"]).python


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("waiting"), *TCP_ONLY) as broker:
        yield f"tq://{broker_address(broker)}"


@pytest.mark.parametrize("style", ["threads", "own-backends", "gevent", "preloaded", "eventlet"])
def test_every_wait_ends_as_it_must_in_generated_orders(tmp_path, url, python, style):
    orders.assert_every_wait_ends_as_it_must(tmp_path, style, url, 100, python=python)


@pytest.mark.parametrize("style", ["threads", "gevent", "eventlet"])
def test_a_forked_process_gets_results_and_both_free_them(tmp_path, url, python, style):
    orders.assert_both_processes_get_results_after_a_fork(tmp_path, style, url, python=python)


def test_redis_gives_the_same_outcomes_or_loses_a_result(tmp_path, url, python):
    """Threads cannot share a backend on Redis, so each order runs in one thread."""
    generated = orders.generate(100, orders.SEQUENTIAL)
    with RedisServer(fsync="no") as redis:
        redis_url = f"redis://127.0.0.1:{redis.port}"
        options = {"python": python, "patience_s": REDIS_PATIENCE_S}
        on_redis = orders.outcomes_of(
            orders.start(tmp_path, "own-backends", redis_url, "orders", generated, **options)
        )
    on_tq = orders.outcomes_of(
        orders.start(tmp_path, "own-backends", url, "orders", generated, python=python)
    )

    assert on_tq == [orders.expected(each) for each in generated]
    pairs = [pair for both in zip(on_tq, on_redis, strict=True) for pair in zip(*both, strict=True)]
    different = [(ours, theirs) for ours, theirs in pairs if ours != theirs]
    print(f"{len(different)} of {len(pairs)} outcomes differ on Redis: {different}")
    assert len(different) < len(pairs) / 2
    for ours, theirs in different:
        assert theirs == "timeout" or (isinstance(ours, list) and {"timeout", None} & set(theirs))
