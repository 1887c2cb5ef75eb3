"""A pytest plugin that keeps tests with expensive shared fixtures in one xdist process."""

import pytest
from xdist.scheduler import LoadFileScheduling

SHARED_SERVERS = ("tests/system/integrations/rustq/", "tests/system/integrations/django/")
"""Directories whose modules share servers that take many seconds to start."""


class ServerScheduling(LoadFileScheduling):
    """Distributes by module, or by directory for SHARED_SERVERS. xdist ignores groups under pytest 9.2."""

    def _split_scope(self, nodeid):
        return next(filter(nodeid.startswith, SHARED_SERVERS), None) or super()._split_scope(nodeid)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    return ServerScheduling(config, log) if config.getoption("dist") == "loadfile" else None


def pytest_collection_modifyitems(items):
    """Start those directories first, so that none of them runs alone at the end."""
    items.sort(key=lambda item: not item.nodeid.startswith(SHARED_SERVERS))
