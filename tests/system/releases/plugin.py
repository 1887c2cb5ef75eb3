"""The pytest plugin of a release's own test run. It is copied, because `tests` is the release's there."""

import gc
import json
import os
import sys
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType

import pytest

import tq
from tq.messages import SettleItem
from tq.worker.attempt import AttemptResult

REPORT = "report.json"
RELEASE_VARIABLE = "TESTED_RELEASE"
PRIVATE_NAMES = {
    "tq.app.serialization:is_unknown_class": "tq.app.values.serialization:is_unknown_class",
    "tq.app.serialization:pack_result": "tq.app.values.serialization:pack_result",
    "tq.app.serialization:pack_step_value": "tq.app.values.serialization:pack_step_value",
    "tq.app.serialization:unpack_result": "tq.app.values.serialization:unpack_result",
    "tq.app.serialization:unpack_arguments": "tq.app.values.serialization:unpack_arguments",
    "tq.app.value_types:ValueTypes": "tq.app.values.classes:ValueTypes",
    "tq.app.steps:stand_by": "tq.app.steps.deploys.branch_waiter",
    "tq.app.steps:branch_waiter": "tq.app.steps.deploys.branch_waiter",
    "tq.app.steps:checker": "tq.app.steps.deploys.checker",
    "tq.app.steps:operations": "tq.app.steps.run.operations",
    "tq.app.steps:replay": "tq.app.steps.run.replay",
    "tq.app.steps:sequencer": "tq.app.steps.concurrency.sequencer",
    **{
        f"tq.app.steps.{module}:{name}": f"tq.app.steps.{folder}.{module}:{name}"
        for folder, module, names in (
            ("deploys", "advice", ["warning_of"]),
            ("deploys", "checker", ["ReplayChecker"]),
            ("deploys", "verdicts", ["Code", "Difference", "Kind", "Verdict", "judge"]),
            ("primitives", "patches", ["Patches"]),
            ("run", "cancellations", ["Cancellations"]),
            ("run", "replay", ["Replay"]),
            ("saved", "exceptions", ["HEADERS_CHARS_MAX", "pack_exception", "unpack_exception"]),
        )
        for name in names
    },
    "tq.app.steps.fit:Fit": "tq.app.steps.deploys.checker:ReplayChecker",
    "tq.app.steps.emit_buffer:BUFFER_VALUES_MAX": "tq.app.streams.buffer:BUFFER_VALUES_MAX",
    "tq.broker.access:Access": None,
    "tq.broker.access:OpenAccess": None,
    "tq.broker.access:Permission": "tq.broker.auth.permissions:Permission",
    "tq.broker.access:Principal": "tq.broker.auth.permissions:Principal",
    "tq.broker.access:principal": None,
    "tq.broker.api.tcp:TcpDoor": None,
    "tq.broker.backend:Answer": "tq.broker.backend:ReplyCallback",
    "tq.broker.checks:Checks": None,
    "tq.broker.keys:Key": None,
    "tq.broker.keys:KeyAccess": None,
    "tq.broker.machine:journal": "tq.broker.machine.timeline",
    "tq.broker.observe:Observer": None,
    "tq.broker.admission:Admission": None,
    "tq.broker.admission:Limits": None,
    "tq.worker.periodic:PeriodicSubmitter": "tq.worker.link.periodic:PeriodicSubmitter",
}
"""Private names that the releases' test modules import, and where they are now.

None is for a name that only tests which are not run here use. Never list a public name: it needs an alias.
"""

PATCHED_NAMES = {
    "tq.app.streams.late:STANDING_SECONDS_MAX": "GRACE_S_MAX",
}
"""Private constants that the releases' tests patch, and their present names in the same module."""

_outcomes = {}


class Unavailable:
    """Satisfies an import, and fails the test that uses it."""

    def __init__(self, path):
        self._path = path

    def _fail(self, *_, **__):
        raise AssertionError(f"{self._path} is used; give its new path in PRIVATE_NAMES")

    __bool__ = __call__ = __eq__ = __getattr__ = _fail
    __hash__ = None


def pytest_load_initial_conftests():
    """A `conftest.py` may import a private name too."""
    for path, new_path in PRIVATE_NAMES.items():
        module_name, name = path.split(":")
        try:
            module = import_module(module_name)
        except ModuleNotFoundError:
            module = sys.modules[module_name] = ModuleType(module_name)
        setattr(module, name, resolve_name(new_path) if new_path else Unavailable(path))
    for path, new_name in PATCHED_NAMES.items():
        module_name, name = path.split(":")
        _forward(import_module(module_name), name, new_name)


def _forward(module, name, new_name):
    alias = property(lambda _: getattr(module, new_name), lambda _, value: setattr(module, new_name, value))
    module.__class__ = type("ModuleWithAlias", (type(module),), {name: alias})


def pytest_runtest_setup(item):
    """A starting broker collects garbage, and 0.1.0's scenarios make it scan all of pytest each time."""
    if "/scenarios/" in item.nodeid:
        gc.freeze()
    if os.environ[RELEASE_VARIABLE] != "0.4.0":
        return
    if item.module.__name__.endswith(".test_offload"):
        _adapt_directory(item.module.Directory)
    if item.module.__name__.endswith(".test_step_model"):
        import_module("tests.model.execution").SettleItem = _settle_item


def _settle_item(task_id, token, *result):
    """0.4.0's model passes the fields of a private tuple by position, and that tuple has grown since."""
    return SettleItem(task_id, token, **AttemptResult(*result)._asdict())


def _adapt_directory(cls):
    """0.4.0's test store has a private method create its directory, and takes every entry for an object."""
    original = cls.__init__

    def create(self, path):
        (path / "objects").mkdir()
        original(self, path)

    if original.__name__ != create.__name__:
        cls.__init__ = create
        cls.objects = lambda self: sorted(self.path.glob("[!.]*"))


def pytest_collectreport(report):
    if not report.passed:
        _outcomes[report.nodeid] = report.longreprtext


def pytest_runtest_logreport(report):
    """A test's outcome is None if it passed, or else the text of its first failure or skip."""
    if _outcomes.get(report.nodeid) is None:
        _outcomes[report.nodeid] = None if report.passed else f"{report.outcome}: {report.longreprtext}"


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish():
    Path(REPORT).write_text(
        json.dumps({"package": str(Path(tq.__file__).resolve().parent), "outcomes": _outcomes})
    )
