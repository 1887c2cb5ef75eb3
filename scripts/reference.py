"""Generate the parts of the manual that restate the code: the Python API, roles, permissions and settings.

    python scripts/reference.py           write the pages
    python scripts/reference.py --check   exit 1 if they are out of date

Signatures and docstrings are read from the source text, and no private module is named. The output therefore
depends neither on the Python version nor on which module defines a name.
"""

import argparse
import ast
import html
import inspect
import pkgutil
import re
import sys
import textwrap
from collections.abc import Iterator
from enum import Enum
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import tq
from tq.admin.roles import ROLES
from tq.integrations.celery.setting_table import ROWS, Treatment
from tq.protocol.operations import OPERATIONS, Permission, Scope

ROOT = Path(__file__).resolve().parent.parent
LINE_COLUMNS_MAX = 100

SECTIONS = {
    "Defining and sending tasks": """tq.App TaskFunction BatchFunction tq.Handle SubmitOptions TaskOptions
        OptionChanges tq.Retry""",
    "Inside a task": """tq.current tq.in_task TaskContext Resource tq.Snooze tq.RetryLater tq.Fatal
        tq.if_uncaught tq.Stopped tq.Suspended""",
    "Asking a running task": "tq.Message tq.Rejected tq.NoReply Answers",
    "Published values": "PublishedReader",
    "Streams": "tq.Restarted Streams",
    "Workflows": "tq.chain tq.group tq.Workflow tq.Signature Composition Progress",
    "Flow control": "tq.Concurrency tq.Rate tq.Breaker tq.Debounce",
    "Encryption": "tq.Encryption tq.DecryptionFailed",
    "Large values": "tq.Offload tq.OffloadFailed",
    "Periodic tasks": "AppSchedules Schedules ScheduleOptions ScheduleInfo RunInfo",
    "Clients": """tq.Client tq.AsyncClient tq.TaskQueueClient tq.TaskQueueAsyncClient tq.Task tq.TaskInfo
        SendOptions TaskList SearchResult TaskCount Filters
        tq.client.tls.client_context tq.client.tls.context_of_environment""",
    "Key-value store and topics": "KeyValue Topics Stream Watch Change Subscription",
    "Values": "tq.Priority tq.State tq.Cause tq.RetryPolicy tq.__version__",
    "Errors": """tq.TqError tq.Outcome tq.TaskFailed tq.OutcomeUnknown tq.BrokerUnavailable tq.NotLeader
        tq.TooManyConnections tq.QueueFull tq.RateLimited tq.BadRequest tq.PayloadTooLarge tq.TaskNotFound
        tq.NamespaceNotFound tq.ScheduleNotFound tq.InvalidStatus tq.LeaseLost tq.Unsupported
        tq.AuthenticationFailed tq.PermissionDenied tq.ProtocolError""",
    "Durable agents": """tq.integrations.pydantic_ai.TqDurability tq.integrations.pydantic_ai.resolve
        tq.integrations.pydantic_ai.aresolve""",
    "Testing": "AppUnderTest Sent tq.testing.memory_broker.MemoryBroker",
    "Writing your own worker": """tq.worker.session.Session tq.worker.session.SessionListener
        tq.client.role.declare_worker_process""",
    "Running a worker in your own program": """tq.worker.embedded.Worker tq.worker.embedded.WorkerOptions
        tq.worker.embedded.ConnectOptions tq.worker.embedded.Address""",
    "Running another framework's tasks": """tq.worker.framework.FrameworkApp tq.worker.framework.WorkerFlags
        tq.worker.framework.WorkerPlan tq.worker.framework.RunningWorker tq.worker.framework.WorkerLink
        tq.worker.framework.HeldTask tq.worker.framework.AttemptResult tq.worker.framework.DeferredResult
        tq.worker.framework.redirect_output tq.worker.framework.truncate_error""",
}
"""The page's entries. A dotted name is an import path; a bare one is a class that tq only hands out."""
ENTRIES = " ".join(SECTIONS.values()).split()
PACKAGES = ("tq.app", "tq.client", "tq.testing")
"""Where the classes with bare names are looked up."""
SUMMARIES = {
    "OptionChanges": "The keywords of `.options(...)`: the fields of [`SubmitOptions`](#submitoptions).",
    "tq.AsyncClient": "The asyncio form of [`Client`](#tqclient), with the same arguments and methods.",
    "tq.TaskQueueClient": "An alias of [`Client`](#tqclient).",
    "tq.TaskQueueAsyncClient": "An alias of [`AsyncClient`](#tqasyncclient).",
    "tq.__version__": "The installed release, as a string.",
}
"""Entries that would repeat another one or have no docstring."""
INTERNAL = {
    "App": "clock definitions new_id newest registry resources",
    "Workflow": "has_raw_result result_types",
    "Signature": "__init__ expires has_raw_result result_types to_template",
    "Composition": "has_raw_result result_types to_template",
    "TaskFunction": "definition",
    "TqDurability": """durable_sleep engine_spec external_event_waiter for_agent get_default_conversation_id
        get_default_run_id get_durable_operation_backend get_run_start_time has_wrap_run_event_stream
        get_wrapper_toolset in_durable_context wrap_run wrap_tool_execute wrap_tool_validate""",
    "Handle": "__init__",
    "Streams": "__init__ try_emit",
    "SubmitOptions": "at merged spec",
    "TaskContext": "__init__",
    "Task": "from_spec spec_with",
    "Stream": "deliver fail open",
    "Watch": "deliver request",
    "Subscription": "deliver request",
    "AppUnderTest": "async_client_of client_of schedules_of",
    "Worker": "is_namespace_missing is_recycling totals",
    "Session": """before_register load on_cancel on_deliver on_drain on_lost on_recall on_received
        on_session_open on_settled""",
}
"""Members that only other parts of tq call. Give a new one an underscore."""
INTRODUCTION = """\
# Python API

<!-- Generated from the docstrings by scripts/reference.py. -->

**The public API is what this manual names**: the classes, functions and members on this page, and the import
paths that other pages show. [tq's promises](../operations/upgrading.md#what-tq-promises) cover these.
Everything else is internal: other modules, names that begin with an underscore, and the members that this
page leaves out.

A name that begins with `tq.` is imported from there: `from tq import App`. The other classes are those of
objects that tq returns, or describe keyword arguments. A `Duration` is a number of seconds, a `timedelta` or
a string such as `"5min"`. For examples, see [Tasks](../guide/tasks.md) and
[Python clients](client.md). The [Django](../integrations/django.md), [Celery](../integrations/celery.md)
and [rustq](../integrations/rustq.md) integrations have their own pages."""

POWERS = {
    Permission.SUBMIT_TASKS: """Start any task type on any queue. Retry, restart, hasten, reprioritize or
        signal any task. Trigger any schedule, and replace or in effect disable one that was set at run time.
        Replace the arguments of a waiting debounced task. Take an id or a unique key first. Resize a limit
        that has no override.""",
    Permission.READ_TASKS: """Read every task, with its arguments, result, error, steps, stream and
        published values, and all queues, schedules, limits and workers. See the cluster's members.""",
    Permission.CANCEL_TASKS: "Cancel any task. Pause, resume or delete any schedule that allows it.",
    Permission.WORK_TASKS: """Take tasks from any queue, read their arguments and steps, and complete or fail
        them, which can pause their limits or trip their breakers. Take over a session whose id it knows. With
        `submit_tasks`, declare, replace and retire declared schedules, and add children to running tasks.""",
    Permission.READ_KV: "Read every [key](../reference/kv.md), including Celery's results.",
    Permission.WRITE_KV: "Write or delete every key, including Celery's results, revocations and bindings.",
    Permission.PUBLISH_TOPICS: """Publish to every [topic](../reference/kv.md#topics). That includes
        remote control of Celery workers, such as `shutdown`.""",
    Permission.SUBSCRIBE_TOPICS: "Read every topic, including Celery's events, which show arguments.",
    Permission.ADMIN: """All of the above. Delete or import tasks, pause queues, override limits and drain
        workers.""",
    None: "Check the broker.",
}
"""What each permission allows, including what its name does not suggest."""
WIDER_SCOPES = {
    Scope.CLUSTER: (
        '`admin`, with `namespace` absent or `"*"`',
        "Change the cluster's members and leader. Back up every namespace to the broker's disk.",
    ),
    Scope.DIRECTORY: ('`admin`, with `namespace: "*"`', "Create, change and delete namespaces."),
}
CODE_IN_NOTE = re.compile(r"(?<= )(--[a-z-]+( \d)?|\w+_\w+( = \d)?|\?tls=1|tq://|tq-worker)(?![^ ]*`)")
"""What the note of a Celery setting leaves unquoted, because it is also the text of a warning."""
GENERATED_TABLE = re.compile(r"(?<=<!-- Generated by scripts/reference.py\. -->\n\n)(?:\|.*\n)+")

Function = ast.FunctionDef | ast.AsyncFunctionDef


class Attribute(NamedTuple):
    """A field, constant or property. declaration: its type and value, as written."""

    declaration: str
    doc: str


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--check", action="store_true", help="change nothing, exit 1 if something would change"
    )
    check = parser.parse_args().check
    pages = {
        "docs/reference/api.md": api_page(),
        "docs/operations/security.md": with_tables(
            "docs/operations/security.md", role_rows(), permission_rows()
        ),
        "docs/reference/celery.md": with_tables("docs/reference/celery.md", celery_setting_rows()),
    }
    stale = [name for name, text in pages.items() if (ROOT / name).read_text(encoding="utf-8") != text]
    if check and stale:
        sys.stdout.write(f"out of date: {', '.join(stale)}; run scripts/reference.py\n")
        return 1
    for name in stale:
        (ROOT / name).write_text(pages[name], encoding="utf-8")
    return 0


# The tables of roles, permissions and Celery's settings


def with_tables(name: str, *rows: Iterator[str]) -> str:
    tables = list(rows)
    page = (ROOT / name).read_text(encoding="utf-8")
    if len(GENERATED_TABLE.findall(page)) != len(tables):
        raise SystemExit(f"{name} has lost a comment that marks a generated table")
    return GENERATED_TABLE.sub(lambda _: "\n".join(tables.pop(0)) + "\n", page)


def celery_setting_rows() -> Iterator[str]:
    yield "| Celery's setting | Under `tq-worker` | Details |\n|---|---|---|"
    for row in ROWS:
        names = ", ".join(f"`{name}`" for name in row.names.split())
        note = CODE_IN_NOTE.sub(r"`\g<0>`", row.note)
        note = note if note.startswith("tq") else note[0].upper() + note[1:]
        if row.harmless and row.treatment is not Treatment.HONOURED:
            note += f". The value {' or '.join(f'`{each!r}`' for each in row.harmless)} gets no warning"
        yield f"| {names} | {row.treatment} | {note}. |"


def role_rows() -> Iterator[str]:
    yield "| Role | Job | Permissions |\n|---|---|---|"
    for name, role in ROLES.items():
        yield f"| `{name}` | {role.job} | {', '.join(f'`{each}`' for each in role.permissions)} |"


def permission_rows() -> Iterator[str]:
    yield "| Permission | What it allows | Requests |\n|---|---|---|"
    for permission in (*Permission, None):
        label = f"`{permission}`" if permission else "none"
        yield permission_row(label, POWERS[permission], permission, Scope.NAMESPACE)
    for scope, (label, powers) in WIDER_SCOPES.items():
        yield permission_row(label, powers, Permission.ADMIN, scope)


def permission_row(label: str, powers: str, permission: Permission | None, scope: Scope) -> str:
    audited = {
        op.request.__name__: op.is_audited
        for op in OPERATIONS.values()
        if op.permission is permission and op.scope is scope
    }
    names = [f"**{name}**" if audited[name] else name for name in sorted(audited)]
    return f"| {label} | {' '.join(powers.split())} | {', '.join(names)} |"


# The Python API


def api_page() -> str:
    if missing := [name for name in tq.__all__ if f"tq.{name}" not in ENTRIES]:
        raise SystemExit(f"add these public names to SECTIONS in scripts/reference.py: {', '.join(missing)}")
    contents = [
        f"| {title} | {', '.join(map(link_to, names.split()))} |" for title, names in SECTIONS.items()
    ]
    blocks = [INTRODUCTION, "\n".join(["| Topic | Names |", "|---|---|", *contents])]
    for title, names in SECTIONS.items():
        blocks.append(f"## {title}")
        for name in names.split():
            blocks += [f"### `{name}`", *entry(name)]
    return "\n\n".join(filter(None, blocks)) + "\n"


def link_to(name: str) -> str:
    return f"[`{name.rpartition('.')[2]}`](#{name.replace('.', '').lower()})"


def entry(name: str) -> Iterator[str]:
    if name in SUMMARIES:
        yield SUMMARIES[name]
    elif inspect.isclass(value := resolve(name)):
        yield from class_entry(value, is_importable="." in name)
    else:
        yield from function_entry(definition_of(value), value.__name__)


def resolve(name: str) -> Any:
    if "." in name:
        return pkgutil.resolve_name(name)
    found = {
        cls
        for package in PACKAGES
        for module in pkgutil.walk_packages(import_module(package).__path__, f"{package}.")
        if inspect.isclass(cls := vars(import_module(module.name)).get(name))
        and cls.__module__ == module.name
    }
    if len(found) != 1:
        raise SystemExit(f"found {len(found)} classes named {name}; update SECTIONS in scripts/reference.py")
    return found.pop()


def class_entry(cls: type, *, is_importable: bool) -> Iterator[str]:
    """What a class inherits from another entry is not repeated."""
    base = cls.__mro__[1]
    base_entry = next((name for name in ENTRIES if name.rpartition(".")[2] == base.__name__), None)
    members = own_members(definition_of(cls)) if base_entry else members_of(cls)
    hidden = INTERNAL.get(cls.__name__, "").split()
    constructor = members.get("__init__") if is_importable and "__init__" not in hidden else None
    if isinstance(constructor, Function):
        yield signature(constructor, cls.__name__)
    yield markdown(ast.get_docstring(definition_of(cls)) or "")
    if isinstance(constructor, Function):
        yield markdown(ast.get_docstring(constructor) or "")
    if base_entry and issubclass(cls, tq.TqError):
        yield f"A {link_to(base_entry)} with the code `{cls.code}` and the outcome `{cls.outcome}`."
        hidden += ["code", "outcome"]
    elif base_entry:
        yield f"It has the methods of {link_to(base_entry)}."
    shown = {name: each for name, each in members.items() if name[0] != "_" and name not in hidden}
    attributes = {name: each for name, each in shown.items() if isinstance(each, Attribute)}
    yield attribute_table(attributes, "Value" if issubclass(cls, Enum) else "Type and default")
    for name, member in shown.items():
        if isinstance(member, Function):
            yield f"#### `{cls.__name__}.{name}`"
            yield from function_entry(member, name)


def function_entry(function: Function, name: str) -> Iterator[str]:
    doc = ast.get_docstring(function)
    if not doc:
        raise SystemExit(f"the public function {name} needs a docstring")
    yield signature(function, name)
    yield markdown(doc)


def attribute_table(attributes: dict[str, Attribute], heading: str) -> str:
    if not attributes:
        return ""
    rows = [["Name", heading, "Description"], ["---"] * 3]
    for name, (declaration, doc) in attributes.items():
        rows.append([f"`{name}`", code_cell(declaration), " ".join(doc.split())])
    columns = 3 if any(each.doc for each in attributes.values()) else 2
    return "\n".join(f"| {' | '.join(row[:columns])} |" for row in rows)


def code_cell(code: str) -> str:
    """GitHub and MkDocs disagree on how to escape a pipe between backticks, so such a cell uses HTML."""
    if "|" not in code:
        return f"`{code}`"
    return f"<code>{html.escape(code, quote=False).replace('|', '&#124;')}</code>"


def members_of(cls: type) -> dict[str, Function | Attribute]:
    """A class's members, then those that it inherits from tq's classes."""
    node = definition_of(cls)
    members = own_members(node)
    # A TypedDict has only `dict` as its base at run time, so they are looked up in its module.
    for base in node.bases:
        parent = getattr(sys.modules[cls.__module__], ast.unparse(base).partition("[")[0], None)
        if inspect.isclass(parent) and parent.__module__.startswith("tq."):
            members |= {name: each for name, each in members_of(parent).items() if name not in members}
    return members


def own_members(node: ast.ClassDef) -> dict[str, Function | Attribute]:
    """Of several overloads, the implementation comes last and so is kept."""
    members: dict[str, Function | Attribute] = {}
    for statement, following in pairwise([*node.body, None]):
        is_documented = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
        doc = str(following.value.value) if is_documented else ""
        if isinstance(statement, Function):
            decorators = " ".join(map(ast.unparse, statement.decorator_list))
            if "property" in decorators:
                members[statement.name] = Attribute(
                    ast.unparse(statement.returns), ast.get_docstring(statement) or ""
                )
            elif ".setter" not in decorators:
                members[statement.name] = statement
        elif isinstance(statement, ast.AnnAssign):
            name, _, declaration = ast.unparse(statement).partition(": ")
            members[name] = Attribute(declaration, doc)
        elif isinstance(statement, ast.Assign):
            members[ast.unparse(statement.targets[0])] = Attribute(ast.unparse(statement.value), doc)
    return members


def definition_of(value: Any) -> Any:
    """The statement that defines a top-level class or function."""
    return top_level(value.__module__)[value.__name__]


@cache
def top_level(module: str) -> dict[str, ast.stmt]:
    body = ast.parse(inspect.getsource(sys.modules[module])).body
    return {node.name: node for node in body if isinstance(node, Function | ast.ClassDef)}


def signature(function: Function, name: str) -> str:
    """A code block with the function's parameters and result, without `self`."""
    parameters = list(parameters_of(function.args))
    if parameters[:1] in (["self"], ["cls"]):
        parameters = parameters[2:] if parameters[1:2] == ["/"] else parameters[1:]
    start = f"async {name}" if isinstance(function, ast.AsyncFunctionDef) else name
    result = "" if function.name == "__init__" else f" -> {ast.unparse(function.returns)}"
    text = f"{start}({', '.join(parameters)}){result}"
    if len(text) > LINE_COLUMNS_MAX:
        text = "\n".join([f"{start}(", *(f"    {each}," for each in parameters), f"){result}"])
    return f"```python\n{text}\n```"


def parameters_of(arguments: ast.arguments) -> Iterator[str]:
    def shown(argument: ast.arg, default: ast.expr | None) -> str:
        return ast.unparse(argument) + (f" = {ast.unparse(default)}" if default else "")

    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    for count, (argument, default) in enumerate(zip(positional, defaults, strict=True), 1):
        yield shown(argument, default)
        if count == len(arguments.posonlyargs):
            yield "/"
    if arguments.vararg or arguments.kwonlyargs:
        yield "*" + (ast.unparse(arguments.vararg) if arguments.vararg else "")
    yield from map(shown, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        yield "**" + ast.unparse(arguments.kwarg)


def markdown(doc: str) -> str:
    """Indented paragraphs of a docstring become code blocks, and lines such as `name: text` list items."""
    blocks = []
    for paragraph in re.split(r"\n\n|\n(?=Raises )", doc):
        if paragraph.startswith("    "):
            blocks.append(f"```text\n{textwrap.dedent(paragraph)}\n```")
            continue
        prose, *described = re.split(r"(?m)^([a-z_]+(?:, [a-z_]+)*): ", paragraph)
        items = [
            f"- `{names.replace(', ', '`, `')}`: {' '.join(text.split())}"
            for names, text in zip(described[::2], described[1::2], strict=True)
        ]
        blocks += [prose.strip(), "\n".join(items)]
    return "\n\n".join(filter(None, blocks))


if __name__ == "__main__":
    raise SystemExit(main())
