"""A cluster that backs up to SeaweedFS is lost, and restored."""

from contextlib import contextmanager

import pytest

from lab.seaweedfs import S3Server
from tests.support.disaster import lose_and_restore


@pytest.mark.timeout(600)
def test_a_lost_cluster_is_restored_exactly_from_s3(tmp_path):
    with S3Server() as store:

        @contextmanager
        def outage(brokers):
            """Requests hang, and those of the leader that is killed arrive late."""
            store.pause()
            yield
            store.resume()

        lose_and_restore(tmp_path, f"{store.url}/tq", store.client_env, outage, upgrades=False)
