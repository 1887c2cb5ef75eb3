"""A pytest plugin that selects one area's tests, and keeps those with shared servers in one xdist process."""

import pytest
from xdist.scheduler import LoadFileScheduling

from tests.support.areas import AREAS, PATHS, area_of, listed_path
from tests.support.paths import ROOT

SHARED_SERVERS = (
    "tests/static/",
    "tests/system/integrations/celery/",
    "tests/system/integrations/django/",
    "tests/system/integrations/rustq/",
    "tests/system/namespaces/",
)
"""Directories whose modules share servers or syntax trees that take many seconds to create."""


class ServerScheduling(LoadFileScheduling):
    """Distributes by module, or by directory for SHARED_SERVERS. xdist ignores groups under pytest 9.2."""

    def _split_scope(self, nodeid):
        return next(filter(nodeid.startswith, SHARED_SERVERS), None) or super()._split_scope(nodeid)


def pytest_addoption(parser):
    targets = [area.target for area in AREAS]
    parser.addoption("--area", choices=targets, help="run only the tests of this make target, slowest first")


def pytest_ignore_collect(collection_path, config):
    """Leave out the modules of other areas, which saves importing them."""
    target = config.getoption("area")
    if target and collection_path.match("test_*.py"):
        area = area_of(collection_path.relative_to(ROOT))
        if area is None:
            raise pytest.UsageError(f"{collection_path} is in no area; list it in tests/support/areas.py")
        if area.target != target:
            return True
    return None


def pytest_collection_modifyitems(config, items):
    """Follow the order of the table, so that no slow module runs alone at the end."""
    if config.getoption("area"):
        ranks = {path: rank for rank, path in enumerate(PATHS)}
        modules = {path: ranks[listed_path(path.relative_to(ROOT))] for path in {item.path for item in items}}
        items.sort(key=lambda item: modules[item.path])


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    return ServerScheduling(config, log) if config.getoption("dist") == "loadfile" else None
