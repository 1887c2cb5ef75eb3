"""The short form of `python -m tests.model.branches.real --typescript`."""

from tests.model.branches.programs import generate
from tests.model.branches.real import run_wave


def test_generated_programs_with_branches_obey_the_rules_on_a_typescript_worker(tmp_path):
    findings, _ = run_wave(tmp_path, [generate(seed) for seed in range(12)], is_typescript=True)

    assert findings == []
