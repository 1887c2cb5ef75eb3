"""Lists the names that programs can use in whichever `tq` is imported, a release or this tree.

A name's facts are the names inside it, such as parameters, fields, flags and labels. A fact begins with a
position or a number if programs depend on that too: `0:task_id`.
"""

import ast
import asyncio
import dataclasses
import dis
import inspect
import re
import runpy
import sys
from annotationlib import Format, get_annotations
from collections.abc import Iterable, Iterator
from contextlib import redirect_stdout, suppress
from functools import cache
from importlib import import_module
from importlib.metadata import distribution
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import django
import typer
from django.conf import settings

import tq
from tests.integration.compatibility.broker import read_openapi
from tests.integration.compatibility.recordings import Description, load, parse
from tests.support.release import LAST_RELEASE

SOURCE = Path(tq.__file__).parent
SPECIAL_METHODS = ("__call__", "__enter__", "__aenter__", "__await__", "__iter__", "__aiter__", "__or__")


def released(part: str) -> Description:
    """The names of one part that the manual of the last release shows."""
    recorded = {tuple(name.split(":", 1)): facts for name, facts in load(LAST_RELEASE, "surface").items()}
    found = {name: facts for (each, name), facts in recorded.items() if each == part}
    assert found, f"the recording has no part {part!r}"
    return found


@cache
def api_page() -> dict[str, Any]:
    """The globals of the script that writes the API page."""
    return runpy.run_path(str(SOURCE.parent / "scripts/reference.py"))


def of_python(paths: Iterable[str]) -> Description:
    """Describe the objects that exist, and their methods. A path without a dot is a class of the API page."""
    if not settings.configured:  # Django's models cannot be imported without it
        settings.configure(INSTALLED_APPS=["tq.integrations.django.outbox", "tq.integrations.django.once"])
        django.setup()
    resolve, found = api_page()["resolve"], {}
    for path in paths:
        with suppress(ImportError, AttributeError, SystemExit):
            found[path] = resolve(path)
    described = {}
    for path, value in found.items():
        described[path] = set(_parameters(value))
        for name, member in _members(value) if inspect.isclass(value) else ():
            if inspect.isroutine(member) or isinstance(member, classmethod | staticmethod):
                described[f"{path}:{name}"] = set(_parameters(getattr(value, name)))
            else:
                described[path].add(f".{name}")
    return described


def of_messages() -> Description:
    """The fields of everything that is sent or logged under a number."""
    from tq.broker.machine.commands import COMMAND_CODES
    from tq.broker.replication.raft.messages import _NUMBERS
    from tq.protocol.operations import TYPE_OF

    return {
        f"{kind}.{number:03}": _numbered(model._fields)
        for kind, numbers in (("frame", TYPE_OF), ("command", COMMAND_CODES), ("raft", _NUMBERS))
        for model, number in numbers.items()
    }


def of_settings() -> Description:
    """The settings of each section, and the variable and setting of each flag."""
    from tq.config import BrokerConfig, WorkerConfig, flags_of

    described = {}
    for program, model in (("broker", BrokerConfig), ("worker", WorkerConfig)):
        described.update(_sections(program, dataclasses.asdict(model())))
        for flag in flags_of(model).values():
            described[f"{program}/--{flag.name}"] = {flag.variable, ".".join(flag.path)}
    return described


def of_commands() -> Description:
    from tq.admin.main import make_app

    described = dict(_commands("tq-admin", typer.main.get_command(make_app())))
    for program in ("broker", "worker"):
        with redirect_stdout(StringIO()) as output, suppress(SystemExit):
            import_module(f"tq.{program}.main").main(["--help"])
        described[f"tq-{program}"] = set(re.findall(r"^  (--[a-z-]+)", output.getvalue(), re.MULTILINE))
    return described


def of_entry_points() -> Description:
    """The installed programs and plugins. A recording takes them from the tree's installation."""
    return {f"{each.group}/{each.name}": set() for each in distribution("tq").entry_points if each.load()}


def of_routes() -> Description:
    """The parameters of each REST route, and the fields of each model."""
    with TemporaryDirectory() as directory:
        document = asyncio.run(read_openapi(Path(directory)))
    routes = {
        f"{path}:{method}": {each["name"] for each in operation.get("parameters", ())}
        for path, methods in document["paths"].items()
        for method, operation in methods.items()
    }
    models = document["components"]["schemas"]
    return routes | {
        name: {*each.get("properties", ()), *each.get("enum", ())} for name, each in models.items()
    }


def of_grpc() -> Description:
    described = {}
    for path in SOURCE.glob("proto/*_pb2.py"):
        file = import_module(f"tq.proto.{path.stem}").DESCRIPTOR
        for message in file.message_types_by_name.values():
            described[message.full_name] = {f"{each.number}:{each.name}" for each in message.fields}
        for choice in file.enum_types_by_name.values():
            described[choice.full_name] = {f"{each.number}:{each.name}" for each in choice.values}
        for service in file.services_by_name.values():
            described[service.full_name] = {each.name for each in service.methods}
    return described


def of_metrics() -> Description:
    """The labels of each metric. They are read from the source, because no one process exports them all."""
    described = {}
    for path in SOURCE.rglob("*.py"):
        if '"tq_' not in (source := path.read_text()):
            continue
        for call in ast.walk(ast.parse(source)):
            if isinstance(call, ast.Call) and re.search(
                "(?i)counter|gauge|histogram", ast.unparse(call.func)
            ):
                arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
                values = [
                    getattr(each, "value", "") for node in arguments for each in getattr(node, "elts", [node])
                ]
                name, *labels = [each for each in values if re.fullmatch(r"[a-z]\w*", str(each))] or [""]
                if str(name).startswith("tq_"):
                    described[name] = set(labels)
    return described


def of_typescript(package: Path) -> Description:
    """The exports of a built SDK, and their members."""
    from tests.conformance.node import node, run

    return parse(run([node(), Path(__file__).with_name("surface.mjs")], package))


PARTS = {
    "messages": of_messages,
    "settings": of_settings,
    "commands": of_commands,
    "entry_points": of_entry_points,
    "routes": of_routes,
    "grpc": of_grpc,
    "metrics": of_metrics,
}
"""The parts that need no argument."""


def _numbered(names: Iterable[str]) -> set[str]:
    return {f"{position}:{name}" for position, name in enumerate(names)}


def _members(model: type) -> Iterator[tuple[str, Any]]:
    """The public methods and attributes that tq gives a class and its instances."""
    members = {}
    for base in reversed(model.__mro__):
        if base.__module__.startswith("tq."):
            members |= dict.fromkeys(get_annotations(base, format=Format.STRING)) | dict(vars(base))
            if inspect.isfunction(constructor := vars(base).get("__init__")):
                stored = (op.argval for op in dis.get_instructions(constructor) if op.opname == "STORE_ATTR")
                members = dict.fromkeys(stored) | members
    return ((name, each) for name, each in members.items() if name[0] != "_" or name in SPECIAL_METHODS)


def _parameters(function: Any) -> Iterator[str]:
    try:
        parameters = inspect.signature(function, annotation_format=Format.STRING).parameters
    except TypeError, ValueError:  # a constant, or a class that inherits its constructor from a builtin
        return
    for position, each in enumerate(each for each in parameters.values() if each.name != "self"):
        if each.kind is each.KEYWORD_ONLY:
            yield each.name
        elif each.kind is each.POSITIONAL_OR_KEYWORD:
            yield f"{position}:{each.name}"
        elif keywords := re.fullmatch(r"Unpack\[(\w+)\]", str(each.annotation)):
            yield from getattr(
                getattr(sys.modules[function.__module__], keywords[1], None), "__annotations__", ()
            )


def _sections(name: str, section: dict[str, Any]) -> Iterator[tuple[str, set[str]]]:
    yield name, set(section)
    for key, value in section.items():
        if isinstance(value, dict):
            yield from _sections(f"{name}/{key}", value)


def _commands(name: str, command: Any) -> Iterator[tuple[str, set[str]]]:
    flags = {flag for parameter in command.params for flag in parameter.opts if flag[0] == "-"}
    yield name, flags | {parameter.envvar for parameter in command.params if parameter.envvar}
    for word, subcommand in getattr(command, "commands", {}).items():
        yield from _commands(f"{name}/{word}", subcommand)
