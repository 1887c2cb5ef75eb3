"""The quick form of `python -m tests.model.published`."""

import pytest

from tests.model.published.world import check
from tq.app.steps.primitives.publisher import Publisher

SEEDS = (*range(40), 54, 74, 158, 187, 2164)


def test_generated_programs_obey_the_rule():
    assert list(filter(None, map(check, SEEDS))) == []


@pytest.mark.parametrize(
    ("method", "result"), [("_may_show_all", True), ("_may_show_all", False), ("on_step_skipped", None)]
)
def test_the_model_notices_a_missing_mechanism(monkeypatch, method, result):
    monkeypatch.setattr(Publisher, method, lambda *_: result)

    assert any(map(check, SEEDS))
