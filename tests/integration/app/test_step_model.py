"""The quick form of `make model`."""

import pytest

from tests.model.programs import Generator, Program, Statement
from tests.model.search import Search
from tq.app.steps.cancellations import Cancellations
from tq.app.steps.history import History
from tq.app.streams.emitter import Emitter


@pytest.mark.parametrize(("seeds", "faults_max"), [(range(150), 2), (range(4), 0)])
def test_generated_programs_obey_the_rules(seeds, faults_max):
    search = Search(faults_max)
    for seed in seeds:
        finding = search.check(Generator(seed).program(), seed)
        assert finding is None, f"seed {seed}: {Search().shrink(finding)}"


RACE = Statement("race", blocks=((Statement("signal", "a"),), (Statement("signal", "b"),)))
WAIT = Statement("wait", blocks=((Statement("step"), Statement("step")), (Statement("step"),)))


@pytest.mark.parametrize(
    ("cls", "method", "statement", "rule"),
    [
        (Cancellations, "record_wait", RACE, "signals"),
        (Emitter, "take_back", Statement("fallback", "step", "x", ((),)), "streams"),
        (Emitter, "on_replayed", Statement("feed", emits="x"), "streams"),
        (History, "new_position", WAIT, "steps"),
    ],
)
def test_the_model_notices_a_missing_mechanism(monkeypatch, cls, method, statement, rule):
    monkeypatch.setattr(cls, method, lambda *_: 0)

    assert Search().check(Program((statement, Statement("sleep"))), 0).violation.rule == rule
