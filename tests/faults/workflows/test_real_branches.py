"""The short form of `python -m tests.model.branches.real`, also on histories that release 0.6.0 saves."""

from tests.model.branches.programs import BACKGROUND, LOCKS, MALFORMED, QUESTIONS, Program, generate
from tests.model.branches.real import released_sdk, run_wave


def test_generated_programs_with_branches_obey_the_rules_on_a_real_worker(tmp_path):
    findings, _ = run_wave(tmp_path, [generate(seed) for seed in range(8)])

    assert findings == []


def test_tasks_that_0_6_0_began_keep_their_paths_and_complete(tmp_path):
    programs = [
        Program(0, BACKGROUND, is_strict=False),
        Program(1, LOCKS, size=2),
        Program(2, MALFORMED, size=2, sending="at once"),
        Program(3, QUESTIONS, fault="broken"),
        Program(4, BACKGROUND, has_prelude=False, sending="after the deploy"),
    ]
    sdk = released_sdk(tmp_path / "release", "0.6.0", is_typescript=False)

    findings, notes = run_wave(tmp_path, programs, first_sdk=sdk)

    assert findings == []
    # The first two are wrong, but 0.6.0 has acted on them.
    assert [each["result"][-1] for each in notes] == [0, [0, 0], 3, None, 3]
