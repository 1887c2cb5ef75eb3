"""The quick form of the runs of `make model` in which each seed chooses a `keep_warm`."""

from tests.model.branches import world as branches
from tests.model.combinations import combine
from tests.model.conversations.search import check
from tests.model.execution import Case, Execution
from tests.model.programs import CONCURRENT, Generator, find
from tests.model.search import Search
from tests.model.warmth import duration_ms

HOLDS = {f"{form} hold {end} an outcome" for form in ("async", "blocking") for end in ("with", "without")}
FAULT_SEEDS = (22, 26)
"""Short programs with waits in branches, and alone."""


def test_warm_programs_obey_the_rules_through_faults_deploys_and_bugs():
    search = Search(faults_max=1, mutants=1, has_bugs=True)
    for seed in range(50):
        program = combine(Generator(seed).program(), seed)
        finding = search.check(program, seed, duration_ms(seed))
        assert finding is None, f"seed {seed}: {Search().shrink(finding)}"

    assert set(search.holds) >= HOLDS | {"any hold with an outcome", "any hold without an outcome"}


def test_warm_programs_obey_the_rules_through_a_fault_at_each_point():
    search = Search(faults_max=0)
    for seed in FAULT_SEEDS:
        finding = search.check(Generator(seed).program(), seed, 2_000)
        assert finding is None, f"seed {seed}: {Search().shrink(finding)}"

    assert set(search.holds) >= {"reply lost", "crash in a warm wait", "any hold with an outcome"}


def test_a_program_without_races_has_the_same_outcome_warm_and_cold():
    runs_saved = 0
    for seed in range(120):
        if find(program := Generator(seed).program(), *CONCURRENT):
            continue
        cold, warm = (
            Execution(Case(program, seed, warm_ms=ms)).run().record for ms in (0, duration_ms(seed))
        )
        for name in ("status", "result", "ledger", "undone", "stream"):
            assert getattr(warm, name) == getattr(cold, name), f"seed {seed}: {name}"
        runs_saved += len(cold.runs) - len(warm.runs)

    assert runs_saved > 10


def test_warm_conversations_obey_the_rule():
    seen, findings = check(range(80), is_warm=True)

    assert not findings
    assert set(seen) >= HOLDS


def test_warm_programs_with_background_branches_obey_the_rules():
    for seed in range(30):
        assert not branches.check(seed, duration_ms(seed))
