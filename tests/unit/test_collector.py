"""A script may load its application, and then call a command's `main` in the same process."""

import subprocess
import sys

import pytest

from tests.support.waiting import DEADLINE_S

SCRIPT = """
import gc, weakref
from tq.{command}.main import main

class Model: ...

model = Model()
model.cycle = model
reference = weakref.ref(model)
threshold = gc.get_threshold()
print("exit code", main())
del model
gc.collect()
assert reference() is None, "the model is never freed"
assert gc.get_threshold() == threshold and gc.isenabled()
"""


@pytest.mark.parametrize(("command", "argument"), [("worker", "no_such_module:app"), ("admin", "--version")])
def test_the_callers_garbage_is_still_collected(command, argument):
    script = [sys.executable, "-c", SCRIPT.format(command=command), argument]

    done = subprocess.run(script, capture_output=True, text=True, timeout=DEADLINE_S)

    assert done.returncode == 0 and "exit code" in done.stdout, done.stdout + done.stderr
