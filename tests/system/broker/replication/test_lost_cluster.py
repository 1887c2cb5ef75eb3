"""A cluster that backs up to a directory is lost, and restored."""

from contextlib import contextmanager

import pytest

from tests.support.disaster import lose_and_restore


@pytest.mark.timeout(600)
def test_a_lost_cluster_is_restored_exactly_from_a_directory(tmp_path):
    store, away = tmp_path / "store", tmp_path / "away"

    @contextmanager
    def outage(brokers):
        """With a file in the directory's place, even root cannot write there."""
        brokers.pause(*brokers.names)
        store.rename(away)
        store.touch()
        brokers.resume(*brokers.names)
        yield
        brokers.pause(*brokers.names)
        store.unlink()
        away.rename(store)
        brokers.resume(*brokers.names)

    lose_and_restore(tmp_path, store.as_uri(), {}, outage, upgrades=True)
