"""Which of each release's tests run against this tree, and how their results may differ.

A module belongs here if it checks behaviour through the public API and starts no broker process.
"""

from typing import NamedTuple


class Difference(NamedTuple):
    """A test that must fail. `symptom` is part of its failure's text, so that it fails for no other cause."""

    test: str
    symptom: str
    reason: str


class Suite(NamedTuple):
    """`paths` and the tests of `differences` are relative to `directory`. `tests_min` includes those."""

    directory: str
    paths: str
    tests_min: int
    differences: tuple[Difference, ...] = ()


_CLIENT_IS_INHERITED = "It reads `vars(App)`. `App.client` is now inherited, and behaves as before."

SUITES = {
    "0.1.0": Suite(
        "tests",
        "scenarios testing client/test_verbs.py",
        tests_min=149,
        differences=(
            Difference(
                "testing/test_tq_app.py::test_plain_task_may_start_an_event_loop_as_it_may_in_a_worker",
                "Actual message: 'no task is running",
                "`tq.current()` raises the same RuntimeError outside a task, in other words.",
            ),
            Difference(
                "testing/test_tq_app.py::test_apps_are_themselves_again_after_the_test",
                "KeyError: 'client'",
                _CLIENT_IS_INHERITED,
            ),
        ),
    ),
    "0.2.0": Suite(
        "tests/integration",
        # Its scenarios and their drivers are the same as those of 0.3.0.
        "app testing client/test_methods.py client/test_update_task.py",
        tests_min=237,
        differences=(
            Difference(
                "testing/test_tq_app.py::test_app_class_is_restored_after_the_test",
                "KeyError: 'client'",
                _CLIENT_IS_INHERITED,
            ),
        ),
    ),
    "0.3.0": Suite(
        "tests/integration",
        "scenarios agreement app testing client/test_methods.py client/test_update_task.py",
        tests_min=736,
    ),
}
