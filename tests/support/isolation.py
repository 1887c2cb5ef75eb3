"""A pytest plugin that undoes what a test module has changed in its process.

Timing decides which module a test process runs next, so a module must not depend on the one before it.

- Logging, the environment, signal handlers and the `GLOBALS` are restored after each module.
- What a package's or the session's fixture changes lasts as long as that fixture.
- A warning that tq gives only once is given again in each module.
"""

import logging
import os
import signal
import sys
from collections.abc import Callable, MutableSet
from pkgutil import resolve_name
from typing import NamedTuple

import pytest

from tq.telemetry import logs

GLOBALS = (
    ("logging", "lastResort"),
    ("logging", "_logRecordFactory"),
    ("logging", "_warnings_showwarning"),  # while it is set, `captureWarnings(True)` does nothing
    ("tq.client.role", "_role"),
    *(("tq.telemetry.logs:_output", name) for name in vars(logs._output)),
)
VARIABLES_OF_THE_RUNNER = ("PYTEST_CURRENT_TEST", "COVERAGE_PROCESS_START")
SIGNALS = signal.valid_signals() - {signal.SIGALRM}  # pytest-timeout handles that one anew in each test
BASELINE = pytest.StashKey[dict]()


class Setting(NamedTuple):
    """One value of the process. `write(key, value)` sets it, and a value of None stands for the default."""

    write: Callable
    key: object


class LoggerState(NamedTuple):
    """The configuration of one logger of the standard library."""

    level: int = logging.NOTSET
    propagate: bool = True
    disabled: bool = False
    filters: tuple = ()
    handlers: tuple = ()


@pytest.fixture(autouse=True, scope="module")
def _isolate_module(request):
    _forget_given_warnings()
    baseline = request.config.stash[BASELINE] = _read_settings()
    yield
    del request.config.stash[BASELINE]
    _restore(baseline, _changes_since(baseline))


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef, request):
    if fixturedef.scope not in ("package", "session"):
        return (yield)
    before, changes = _read_settings(), {}
    # A test may ask for the fixture in the middle of a module, whose own changes must not return later.
    baseline = request.config.stash.get(BASELINE, {})
    original = dict(baseline or before)
    request.addfinalizer(lambda: _restore(original, changes))  # the first to be added runs last
    try:
        return (yield)
    finally:
        changes.update(_changes_since(before))
        baseline.update(changes)


def _forget_given_warnings():
    """tq remembers them in module-level sets and cached functions, which have `warn` in their names."""
    modules = [module for name, module in sys.modules.copy().items() if name.startswith("tq.") and module]
    for module in modules:
        for memory in [value for name, value in vars(module).items() if "warn" in name.lower()]:
            if isinstance(memory, MutableSet):
                memory.clear()
            elif hasattr(memory, "cache_clear"):
                memory.cache_clear()


def _read_settings():
    settings = {Setting(_write_disabled_level, None): logging.root.manager.disable}
    for owner, name in GLOBALS:
        settings[Setting(_write_global, (owner, name))] = getattr(resolve_name(owner), name)
    for name in os.environ.keys() - VARIABLES_OF_THE_RUNNER:
        settings[Setting(_write_variable, name)] = os.environ[name]
    for number in SIGNALS:
        settings[Setting(_write_signal_handler, number)] = signal.getsignal(number)
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):
        if isinstance(logger, logging.Logger):
            settings[Setting(_write_logger, logger)] = _read_logger(logger)
    return settings


def _changes_since(before):
    now = _read_settings()
    return {setting: now.get(setting) for setting in before | now if before.get(setting) != now.get(setting)}


def _restore(values, settings):
    for setting in settings:
        setting.write(setting.key, values.get(setting))


def _write_disabled_level(_, level):
    logging.disable(level)


def _write_global(key, value):
    owner, name = key
    setattr(resolve_name(owner), name, value)


def _write_variable(name, value):
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value


def _write_signal_handler(number, handler):
    signal.signal(number, signal.SIG_DFL if handler is None else handler)


def _read_logger(logger):
    handlers = tuple(handler for handler in logger.handlers if not _must_stay(handler))
    return LoggerState(logger.level, logger.propagate, logger.disabled, tuple(logger.filters), handlers)


def _write_logger(logger, state):
    state = state or LoggerState()
    logger.setLevel(state.level)
    logger.propagate = state.propagate
    logger.disabled = state.disabled
    logger.filters = list(state.filters)
    logger.handlers = [*state.handlers, *filter(_must_stay, logger.handlers)]


def _must_stay(handler):
    """pytest manages its own handlers, and a library adds its NullHandler only once, when it is imported."""
    return type(handler) is logging.NullHandler or type(handler).__module__.startswith("_pytest.")
