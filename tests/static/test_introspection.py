"""The modules that read CPython's frames, bytecode or object graph are a closed list.

What they infer can change with any version of Python, so `make test-pythons` runs their tests on each.
"""

import ast

import pytest

from tests.static.sources import name_of, sources, tree_of

INTERNALS = {
    "frames": {
        *("_getframe", "_current_frames", "currentframe", "getouterframes", "getinnerframes"),
        *("extract_stack", "walk_stack", "walk_tb", "print_stack", "settrace", "setprofile"),
        *("tb_frame", "cr_frame", "gi_frame", "ag_frame", "cr_await", "gi_yieldfrom", "ag_await"),
        *("f_back", "f_code", "f_globals", "f_locals", "f_lineno"),
        *("inspect.stack", "inspect.trace", "traceback.format_stack", "sys.monitoring"),
    },
    "bytecode": {"dis", "opcode", "co_code", "co_lines", "co_positions", "f_lasti", "tb_lasti"},
    "the object graph": {"get_referrers", "get_referents", "get_objects"},
}
READERS = {
    # These decide what a task does.
    "tq/app/asyncio_internals.py": {"frames", "the object graph"},
    "tq/app/steps/exceptions.py": {"frames"},
    "tq/app/thread_frames.py": {"frames"},
    "tq/worker/executors/critical_sections.py": {"frames", "bytecode"},
    "tq/worker/executors/interrupt.py": {"bytecode"},
    # These only describe it, in a traceback or a log line.
    "tq/worker/attempt.py": {"frames"},
    "tq/worker/cli/serve.py": {"frames"},
    "tq/worker/diagnostics/blocked_loop.py": {"the object graph"},
    "tq/worker/diagnostics/task_logs.py": {"frames"},
}


def names_in(tree):
    """What a module imports or reads as an attribute, also through `getattr`."""
    for node in ast.walk(tree):
        match node:
            case ast.Import(names=aliases):
                yield from (alias.name for alias in aliases)
            case ast.ImportFrom(module=module, names=aliases):
                yield module
                for alias in aliases:
                    yield from (alias.name, f"{module}.{alias.name}")
            case ast.Attribute(value=ast.Name(id=owner), attr=name):
                yield from (name, f"{owner}.{name}")
            case ast.Attribute(attr=name) | ast.Constant(value=str(name)):
                yield name


def internals_of(tree):
    names = set(names_in(tree))
    return {internal for internal, its_names in INTERNALS.items() if names & its_names}


def test_only_the_listed_modules_read_the_interpreters_internals():
    found = {name_of(path): used for path in sources("tq/*.py") if (used := internals_of(tree_of(path)))}

    assert found == READERS, "prefer an explicit call to an inference; use a listed module if there is none"


@pytest.mark.parametrize(
    ("source", "internals"),
    [
        ("sys._getframe(1)", {"frames"}),
        ("from inspect import stack", {"frames"}),
        ("getattr(coroutine, 'cr_frame', None)", {"frames"}),
        ("from dis import get_instructions", {"bytecode"}),
        ("gc.get_referrers(value)", {"the object graph"}),
        ("report.stack; gc.collect()", set()),
    ],
)
def test_each_way_of_reading_them_is_recognized(source, internals):
    assert internals_of(ast.parse(source)) == internals
