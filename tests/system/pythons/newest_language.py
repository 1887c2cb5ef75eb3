"""Tests of what Python 3.15 adds. `test_newest_python.py` runs them there."""

import builtins
import subprocess
import sys
from dataclasses import dataclass
from textwrap import dedent

import pytest

import tq

frozendict = vars(builtins)["frozendict"]
FILES = {
    "errors.py": "class Refused(Exception): ...\nclass Declined(Refused): ...",
    "payments.py": "from errors import Declined",
    "shop/__init__.py": "",
    "shop/api.py": "lazy from errors import Declined",
    "heavy.py": "Model = None",
    "orders.py": """
        from dataclasses import dataclass
        from lines import Line

        @dataclass
        class Order:
            line: Line
    """,
    "lines.py": "from enum import Enum\nclass Line(Enum):\n    TEA = 1",
    "save.py": """
        import sys, errors, orders
        from tq.app.values.classes import ValueTypes
        from tq.app.values.exceptions import pack_exception
        from tq.app.values.failures import pack_failure
        from tq.app.values.serialization import pack_arguments

        types, error = ValueTypes((), {orders.Order: None}), errors.Declined("stolen")
        call = pack_arguments([orders.Order(orders.Line.TEA)], {}, of="task", types=types)
        saved = pack_failure(error, types, None), pack_exception(error, types)[0], call
        print(f"FAILURE, STEP, CALL = {saved}")
    """,
}
READER = """
import sys, tq
from saved import CALL, FAILURE, STEP
from tq.app.values.exceptions import unpack_exception
from tq.app.values.failures import typed
{imports}

@tq.App().task
def task(order): ...

types = task.definition.types
failure = tq.TaskFailed("failed", task_id="", status="dead_letter", cause="", error="")
failure._exception = FAILURE
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Runs a program in a new process, beside some modules and data that names their classes."""
    directory = tmp_path_factory.mktemp("program")
    (directory / "shop").mkdir()
    for name, text in FILES.items():
        (directory / name).write_text(dedent(text))

    def run(program):
        command = [sys.executable, "-W", "error", "-c", program]
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    (directory / "saved.py").write_text(run("import save"))
    return run


@pytest.mark.parametrize("restore", ["typed(failure, types)", "unpack_exception(STEP, types)"])
@pytest.mark.parametrize(
    ("statement", "name"),
    [
        ("from errors import Declined", "Declined"),
        ("from errors import Refused", "Refused"),
        ("import errors", "errors.Declined"),
        ("from payments import Declined", "Declined"),
        ("import payments as pay", "pay.Declined"),
        ("import shop.api", "shop.api.Declined"),
    ],
)
def test_the_first_failure_matches_a_class_that_is_imported_lazily(run, restore, statement, name):
    program = READER.format(imports=f"lazy from heavy import Model\nlazy {statement}")
    program += f"try: raise {restore}\nexcept {name}: print('heavy' in sys.modules)"

    assert run(program) == "False"


def test_nothing_is_imported_that_only_the_data_names(run):
    program = READER.format(imports="lazy from heavy import Model")
    program += "print(type(typed(failure, types)) is tq.TaskFailed, {'errors', 'heavy'} & sys.modules.keys())"

    assert run(program) == "True set()"


def test_an_unannotated_argument_may_be_of_a_class_that_is_imported_lazily(run):
    program = READER.format(imports="lazy from orders import Order\nlazy from absent import Thing")

    assert (
        run(f"{program}print(task.definition.decode_arguments(CALL))") == "([Order(line=<Line.TEA: 1>)], {})"
    )


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
def test_an_annotation_may_name_a_lazy_import_that_is_not_installed(run, header):
    program = f"""
        {header}
        import datetime, tq
        lazy from absent import Frame
        lazy import missing

        type Frames = list[Frame]

        @tq.App().task
        def task(day: datetime.date, a: Frame, b: missing.Frame, c: Frames) -> Frame: ...

        definition = task.definition
        print(definition.decode_arguments(b'["2027-01-31", 1, 2, 3]'), definition.types.encoder(set))
    """

    assert run(dedent(program)) == "([datetime.date(2027, 1, 31), 1, 2, 3], {}) None"


def test_an_app_starts_without_a_warning(run):
    assert run("import tq, tq.worker.main, tq.admin.main; tq.App(); print('ok')") == "ok"


@dataclass(frozen=True)
class Price:
    by_region: frozendict


RATES = frozendict(eu=(1, 2), us=frozendict(ca=3))


@pytest.mark.parametrize(
    "value", [RATES, [{"rates": RATES}], {Price(RATES)}, {RATES}, {RATES: 1}, frozendict()], ids=str
)
def test_a_frozendict_arrives_as_an_argument_a_step_and_a_result(tq_app, value):
    app = tq.App()

    @app.task
    def keep(first, *, second):
        saved = tq.current().step("keep", lambda: second)
        tq.current().sleep("replay", "1s")
        return [first, saved]

    tq_app.serve(app)
    handle = keep.send(value, second=value)
    tq_app.run_for("1m")

    assert repr(handle.result()) == repr([value, value])
