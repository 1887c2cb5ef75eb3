"""docs/reference/log-events.md lists exactly the warnings and errors of tq and the TypeScript SDK."""

import ast
import re
from collections.abc import Iterator

from tests.static.sources import ROOT, sources, text_of

TAKES_AN_EVENT = re.compile(r"_?(warn|[wW]arning|error|critical|warn_of_full_port)")
TAKES_A_LEVEL = ("allows", "emit", "emit_json")
IN_TYPESCRIPT = re.compile(
    r"""(?:\.(?:warn|refuse|report|\#reportDetour)\(|\blog\(\s*"(?:warning|error)",)\s*"([a-z_]+)",""", re.X
)
NAMED_APART_FROM_THE_CALL = {
    "tq/broker/health.py": ("clock_jumped", "data_corrupt", "disk_slow", "disk_unreadable", "log_time_off"),
    "tq/app/resources/values.py": ("resource_slow",),
    "tq/telemetry/logs.py": ("library_log", "lines_withheld"),
}
NAMED_AFTER_A_CHANGE = {"worker_disconnected", "worker_lost"}
"""The broker's task log joins `worker_` and what happened to the worker."""


def events_of(call: ast.Call) -> Iterator[str]:
    name = getattr(call.func, "attr", getattr(call.func, "id", ""))
    if TAKES_AN_EVENT.fullmatch(name):
        arguments = call.args[:1]
    elif name in TAKES_A_LEVEL and call.args and ast.unparse(call.args[0]) not in ("'info'", "'debug'"):
        arguments = call.args[1:2]
    else:
        return
    for node in (node for argument in arguments for node in branches_of(argument)):
        if isinstance(node, ast.Constant) and re.fullmatch("[a-z_]+", str(node.value)):
            yield str(node.value)


def branches_of(node: ast.expr) -> list[ast.expr]:
    return [node.body, node.orelse] if isinstance(node, ast.IfExp) else [node]


def logged() -> set[str]:
    events = set(NAMED_AFTER_A_CHANGE)
    for path in sources("tq/*.py"):
        if re.search("warn|log", source := text_of(path), re.IGNORECASE):
            calls = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
            events.update(event for call in calls for event in events_of(call))
    for path in sources("packaging/typescript/src/*.ts"):
        events.update(IN_TYPESCRIPT.findall(text_of(path)))
    for name, named in NAMED_APART_FROM_THE_CALL.items():
        events.update(event for event in named if f'"{event}"' in text_of(ROOT / name))
    return events


def listed() -> set[str]:
    """Return the names that begin a table's row, above the section on other levels."""
    page = text_of(ROOT / "docs/reference/log-events.md").partition("\n## Informational events\n")[0]
    return set(re.findall(r"`(\w+)`", " ".join(re.findall(r"(?m)^\| (`[^|]+)\|", page))))


def test_the_page_lists_exactly_the_warnings_and_errors_of_the_source() -> None:
    in_source = logged()
    on_page = listed()

    assert sorted(in_source - on_page) == [], "add these events to docs/reference/log-events.md"
    assert sorted(on_page - in_source) == [], "nothing logs these events as a warning or an error"
