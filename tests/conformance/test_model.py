"""The short form of `python -m tests.model.real --typescript` and of the `tests.model.typescript_*` runs."""

from tests.model import typescript_bugs, typescript_conversations, typescript_deploys
from tests.model.real import EFFECT_KILL, WAVE_PROGRAMS, run
from tests.model.typescript_workers import TypeScriptWorkers


def test_generated_programs_obey_the_rules_on_typescript_workers(tmp_path):
    violations, counts = run(tmp_path, 3 * WAVE_PROGRAMS, language=TypeScriptWorkers)

    assert violations == []
    assert counts["runs interrupted by a kill"]


def test_generated_deploys_obey_the_sixth_rule_on_typescript_workers(tmp_path):
    violations, counts = typescript_deploys.run(tmp_path, 3 * WAVE_PROGRAMS)

    assert violations == []
    assert counts["programs that were parked"]


def test_a_bad_deploy_only_parks_generated_programs_on_typescript_workers(tmp_path):
    violations, counts = typescript_bugs.run(tmp_path, 2 * WAVE_PROGRAMS)

    assert violations == []
    assert counts["retries of parked tasks"]


def test_generated_conversations_obey_the_seventh_rule_on_typescript_workers(tmp_path):
    seeds = range(typescript_conversations.WAVE_CONVERSATIONS)

    violations, counts = typescript_conversations.run_wave(tmp_path, seeds, EFFECT_KILL)

    assert violations == []
    assert counts[EFFECT_KILL]
    assert counts["reply"]
    assert counts["Rejected"]
