"""Settings shared by all tests: a clean environment, fixed seeds, coverage and garbage collection."""

import gc
import os
import signal
import sys
from collections import Counter
from functools import cache

import coverage
import pytest
from hypothesis import HealthCheck, settings

from tests.support.areas import UNASSIGNED

pytest_plugins = [
    "tests.support.async_tests",
    "tests.support.durations",
    "tests.support.isolation",
    "tests.support.scheduling",
    "tests.support.watchdog",
]
collect_ignore = list(UNASSIGNED)
pytest.register_assert_rewrite("tests.integration.conformance.contract", "tests.sim.seed_checks")

# No deadlines, because test machines are shared. `--hypothesis-profile random` draws new examples.
settings.register_profile(
    "random", derandomize=False, deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("tq", settings.get_profile("random"), derandomize=True, database=None)
settings.load_profile("tq")

# The developer's own TQ_ variables must not configure the code under test.
for name in [name for name in os.environ if name.startswith("TQ_")]:
    del os.environ[name]

os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # as in the broker; its threads write past pytest's capture

# A shell's background jobs ignore SIGINT, and their children inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


REPLAYED = (
    "tests/integration/testing/",
    "tests/system/e2e/",
    "_guide.py",
    "_page.py",
    "example",
    "test_step_inputs.py",
    "test_input_reasons.py",
)


@pytest.fixture(autouse=True)
def replay_checks(request):
    """`tq_app` replays completed tasks only for users' programs. Other tests count a function's runs."""
    if "tq_app" in request.fixturenames and not any(each in request.node.nodeid for each in REPLAYED):
        request.getfixturevalue("monkeypatch").setattr(
            "tq.testing.replay_checks.ReplayChecks.is_enabled", False
        )


COVERAGE_VARIABLE = "COVERAGE_PROCESS_START"
COVERAGE_CONFIG = os.environ.get(COVERAGE_VARIABLE)
MEASURED_CHILDREN = ("tests/system/integrations/celery/", "tests/system/integrations/django/")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """Measure child processes only for Celery and Django, which need processes of their own.

    Coverage multiplies a broker's start-up time, and in-process tests meet the gates for the rest of tq.
    """
    if COVERAGE_CONFIG and item.nodeid.startswith(MEASURED_CHILDREN):
        os.environ[COVERAGE_VARIABLE] = COVERAGE_CONFIG
    else:
        os.environ.pop(COVERAGE_VARIABLE, None)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exempt the imported suite from garbage collection, which every in-process broker runs at start-up."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True, scope="session")
def _share_tls_contexts():
    """httpx parses every public certificate for each client, even for plain HTTP. That takes 70 ms."""
    with pytest.MonkeyPatch.context() as patch:
        if transports := sys.modules.get("httpx._transports.default"):
            patch.setattr(transports, "create_ssl_context", cache(transports.create_ssl_context))
        yield


@pytest.fixture(scope="session")
def linux():
    """Skip a test that needs /proc, several loopback addresses or a system call of Linux."""
    if sys.platform != "linux":
        pytest.skip("needs Linux")


@pytest.fixture(autouse=True)
def _restore_gc_threshold():
    """Undo the collector tuning of an in-process broker."""
    threshold = gc.get_threshold()
    yield
    gc.set_threshold(*threshold)


@pytest.fixture(autouse=True, scope="module")
def _collect_garbage():
    """Fail the module that leaked a socket or a file, not whichever test runs during the next collection."""
    yield
    gc.collect()


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish():
    # xdist kills a worker ten seconds after its session, possibly before coverage has saved at exit.
    measured = coverage.Coverage.current()
    if measured is not None:
        measured.stop()
        measured.save()


def pytest_terminal_summary(terminalreporter):
    """Print the faults that the simulator injected: a run without any proves nothing."""
    counts = Counter()
    for report in terminalreporter.getreports("passed"):
        counts.update({name: n for name, n in report.user_properties if name.startswith("sim: ")})
    if counts:
        text = ", ".join(f"{name.removeprefix('sim: ')} {n}" for name, n in sorted(counts.items()))
        terminalreporter.write_line(f"simulator: {text}")
