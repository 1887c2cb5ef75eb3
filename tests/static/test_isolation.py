"""A test module cannot change its process for the next one."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

IMPORTS = """
import io, logging, os, signal
import pytest
from tq.app.hints import warn_once
from tq.broker.api import omitted_options
from tq.client import role
from tq.telemetry import logs
"""
LEAKS = {
    "log_output": (
        "logs.configure('debug', 'json', io.StringIO())",
        "logs.get_logger('a').error('seen') or '[seen]' in capsys.readouterr().err",
    ),
    "log_handler": (
        "logging.root.addHandler(logs.StandardLogHandler())",
        "logs.StandardLogHandler not in map(type, logging.root.handlers)",
    ),
    "log_level": ("logging.root.setLevel('DEBUG')", "logging.root.level == logging.WARNING"),
    "new_logger": ("logging.getLogger('new').propagate = False", "logging.getLogger('new').propagate"),
    "disabled_level": ("logging.disable(logging.INFO)", "logging.root.manager.disable == 0"),
    "added_variable": ("os.environ['ADDED'] = '1'", "'ADDED' not in os.environ"),
    "removed_variable": ("del os.environ['PATH']", "'PATH' in os.environ"),
    "signal_handler": (
        "signal.signal(signal.SIGUSR1, signal.SIG_IGN)",
        "signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL",
    ),
    "cached_warning": ("warn_once('again')", "warn_once('again') or 'again' in caplog.text"),
    "set_of_warnings": ("omitted_options._warned.add('a')", "not omitted_options._warned"),
    "role": ("role.declare_worker_process()", "role.process_role() == 'client'"),
    "shared_fixture": ("request.getfixturevalue('shared')", "'SHARED' not in os.environ"),
}
"""For each kind, a statement that changes the process, and a condition that holds only without the change."""
SHARED_FIXTURE = """
@pytest.fixture(scope="package")
def shared():
    os.environ["SHARED"] = "1"
"""


@pytest.mark.parametrize(
    ("options", "failures"), [(["-p", "tests.support.isolation"], []), ([], list(LEAKS))], ids=["on", "off"]
)
def test_a_module_sees_the_changes_of_the_last_one_only_without_the_plugin(tmp_path, options, failures):
    files = {
        "first/__init__.py": [],
        "first/conftest.py": [SHARED_FIXTURE],
        "first/test_a.py": [f"def test_{name}(request): {leak}" for name, (leak, _) in LEAKS.items()],
        "first/test_b.py": ["def test_fixture_lasts(shared): assert 'SHARED' in os.environ"],
        "test_c.py": [
            f"def test_{name}(caplog, capsys): assert {check}" for name, (_, check) in LEAKS.items()
        ],
    }
    (tmp_path / "first").mkdir()
    for name, lines in files.items():
        (tmp_path / name).write_text("\n".join([IMPORTS, *lines]))
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--tb=line", *options]

    run = subprocess.run(
        [*command, "-c", "/dev/null", "--rootdir", tmp_path, tmp_path],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )

    assert re.findall(r"(?m)^(?:FAILED|ERROR) \S*::test_(\w+)", run.stdout) == failures, run.stdout
    assert f" {2 * len(LEAKS) + 1 - len(failures)} passed" in run.stdout, run.stdout + run.stderr
