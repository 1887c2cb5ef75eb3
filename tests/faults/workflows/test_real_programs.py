"""The short form of `python -m tests.model.real`."""

from tests.model.real import WAVE_PROGRAMS, run


def test_generated_programs_obey_the_rules_when_a_worker_is_killed(tmp_path):
    violations, counts = run(tmp_path, WAVE_PROGRAMS)

    assert violations == []
    assert counts["runs interrupted by a kill"]
