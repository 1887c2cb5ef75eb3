"""Both outboxes on SQLite. `tests/system/integrations/test_outbox_histories.py` has the other databases."""

import pytest

from tests.integration.outboxes import program


@pytest.mark.parametrize("framework", ["sqlalchemy", "django"])
def test_exactly_the_committed_tasks_are_submitted_and_each_key_in_commit_order(framework, tmp_path):
    program.run(framework, f"sqlite:///{tmp_path}/outbox.db", seeds=4)
