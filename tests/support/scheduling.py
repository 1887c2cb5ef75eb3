"""A pytest plugin that selects one area's tests, and keeps those with shared servers in one xdist process."""

import fcntl
import random

import pytest
from xdist.scheduler import LoadFileScheduling

from tests.support.areas import AREAS, PATHS, area_of, listed_path
from tests.support.paths import ROOT

AREAS_BY_TARGET = {area.target: area for area in AREAS}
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
    parser.addoption("--area", choices=list(AREAS_BY_TARGET), help="run only the tests of this make target")
    parser.addoption("--shuffle", type=int, metavar="SEED", help="run the modules in a random order")
    parser.addoption("--campaign-seed", type=int, default=1, help="the seed of the long fault campaigns")


@pytest.fixture
def campaign_seed(request):
    """The seed of a campaign. `make test-long` passes a new one each time, so that it tries new faults."""
    return request.config.getoption("campaign_seed")


def pytest_ignore_collect(collection_path, config):
    """Leave out the modules and the `conftest.py` files of other areas, which saves importing them."""
    area = AREAS_BY_TARGET.get(config.getoption("area"))
    if area is None or not area.tests:  # any module may have a marked case
        return None
    path = collection_path.relative_to(ROOT)
    if area_of(path) is area:
        return None
    if collection_path.is_dir():
        return None if any(each.is_relative_to(path) for each in PATHS if PATHS[each] is area) else True
    return path.match("test_*.py") or None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one xdist process at a time import a module, so that the others find it compiled."""
    if not isinstance(collector, pytest.Module) or not hasattr(collector.config, "workerinput"):
        return (yield)
    with collector.path.open("rb") as module:
        fcntl.flock(module, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_modifyitems(config, items):
    modules = sorted({item.path for item in items})
    if target := config.getoption("area"):
        paths = {module: listed_path(module.relative_to(ROOT)) for module in modules}
        items[:] = [item for item in items if area_of_case(item, PATHS[paths[item.path]]).target == target]
        # In the order of the table, so that no slow module runs alone at the end.
        ranks = {path: rank for rank, path in enumerate(PATHS)}
        items.sort(key=lambda item: ranks[paths[item.path]])
    if (seed := config.getoption("shuffle")) is not None:
        random.Random(seed).shuffle(modules)
        places = {module: place for place, module in enumerate(modules)}
        items.sort(key=lambda item: places[item.path])


def area_of_case(item, area_of_module):
    """Return the area that runs a case. Raises UsageError for a mark with which no area would collect it."""
    if (mark := item.get_closest_marker("long")) is None:
        return area_of_module
    part = AREAS_BY_TARGET.get(f"test-long-{mark.args[0]}")
    if part is None or (part.tests and part is not area_of_module):
        raise pytest.UsageError(
            f"{item.nodeid} is marked long({mark.args[0]!r}) and would never run;"
            " name a part of LONG_PARTS that lists no paths"
        )
    return part


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    return ServerScheduling(config, log) if config.getoption("dist") == "loadfile" else None
