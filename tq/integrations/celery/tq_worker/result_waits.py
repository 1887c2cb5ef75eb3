"""Warns of a task that waits for another's result in a child process, which can deadlock the children.

Celery's prefork pool refuses such a wait. It works here.
"""

from celery import _state, result

from tq.app.framework import warn_once


def warn_of_waits_for_results() -> None:
    refuse_if_denied = result.assert_will_not_block

    def check() -> None:
        refuse_if_denied()
        if _state.task_join_will_block() is None:
            name = getattr(_state.get_current_task(), "name", "a task")
            warn_once(
                f"{name} waits for another task's result, which deadlocks the worker once every child does"
                " so; use a chain or chord, or pass disable_sync_subtasks=False to accept the risk"
            )

    # Like False, it allows the wait. But `allow_join_result` sets False, so a deliberate wait stands out.
    _state._set_task_join_will_block(None)
    result.assert_will_not_block = check
