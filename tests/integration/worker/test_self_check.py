"""A starting worker checks that it can read asyncio's internals."""

import pytest

from tests.integration.worker.harness import running_worker
from tests.support.logged import logged
from tq import App
from tq.app.interpreter import asyncio_internals


@pytest.mark.parametrize("has_changed", [False, True])
async def test_a_worker_starts_and_warns_only_if_the_internals_have_changed(monkeypatch, has_changed):
    app = App()
    app.task(name="noop")(lambda: None)
    if has_changed:
        monkeypatch.setattr(asyncio_internals, "_waiters", lambda future: future._renamed)
    with logged() as log:
        async with running_worker(app):
            pass
    warnings = [line["message"] for line in log.lines("asyncio_unsupported")]
    assert ["a replay may take another branch" in each for each in warnings] == [True] * has_changed
