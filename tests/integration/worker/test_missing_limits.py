"""The warning about a task that arrives without a limit that its definition declares."""

import pytest

from tests.integration.worker.harness import working
from tests.support.logged import logged
from tq import App, AsyncClient, Debounce


@pytest.mark.parametrize(
    ("option", "value"),
    [("concurrency", 1), ("rate", "9/s"), ("unique", "{n}"), ("fair_by", "{n}"), ("debounce", Debounce(1))],
)
async def test_worker_warns_once_and_only_about_a_limit_that_nobody_turned_off(tq_broker, option, value):
    app = App(tq_broker.address)

    @app.task(name="limited", **{option: value})
    async def limited(n: int) -> None: ...

    older_app = App(tq_broker.address)
    older = older_app.task(name="limited")(lambda n: None)
    with logged() as log:
        handles = [await limited.asend(1), await limited.options(**{option: None}).asend(2)]
        tq_broker.advance(1)
        async with AsyncClient(tq_broker.address) as client:
            undeclared = [(await older.options(delay="1h").asend(1)).id for _ in range(3)]
            async with working(tq_broker, app):
                await client.wait_for_results([handle.id for handle in handles], 60)
                assert not log.lines("limits_missing")
                for task_id in undeclared:
                    await client.run_now(task_id)
                await client.wait_for_results(undeclared, 60)
    await app.aclose()
    await older_app.aclose()
    (line,) = log.lines("limits_missing")
    assert f"without: {option};" in line["message"]
