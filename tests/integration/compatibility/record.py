"""Records the last release: `python -m tests.integration.compatibility.record`.

Run it only to pin a release, never to make a test pass. It runs on the release's code, so the module paths
here and in `stored_state` are the release's own. Needs `unshare`, because RocksDB writes the host name
into its table files, and `make typescript`.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import pkgutil
import runpy
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ParamSpec, TypeVar

from tests.integration.compatibility import members, rows, surface, typescript
from tests.integration.compatibility.broker import read_openapi
from tests.integration.compatibility.stored_state import DIRECTORIES, write_directories
from tests.support.paths import ROOT
from tests.support.release import LAST_RELEASE, extract_release

PUBLIC_MODULES = """
    tq tq.errors tq.task tq.retry tq.ids tq.clock tq.config tq.logs tq.verbs tq.client.rustq tq.testing
    tq.worker.app tq.worker.middleware tq.worker.cron tq.worker.task_function tq.worker.definition
    tq.messages tq.workflow tq.timing tq.client.tls tq.client.info tq.client.schedule_info tq.worker.session
    tq.integrations.rustq tq.testing.app_under_test tq.integrations.sqlalchemy
"""
PUBLIC_OBJECTS = """
    tq.testing.memory_broker:MemoryBroker tq.app.schedules:AppSchedules
    tq.integrations.celery.register:SERIALIZER
    tq.client.sync_kv:KeyValue tq.client.sync_schedules:Schedules tq.client.sync_topics:Topics
    tq.client.aio_kv:AsyncKeyValue tq.client.aio_schedules:AsyncSchedules tq.client.aio_topics:AsyncTopics
    tq.worker.context:TaskContext tq.broker.main:main tq.worker.main:main tq.admin.main:main
"""
PUBLIC_SPECIAL_METHODS = ("__call__", "__enter__", "__aenter__", "__await__", "__iter__", "__or__")
LOG_CALLS = r"\b(debug|info|warning|error|critical|warn|exception|emit|_emit|_Warning)\)?$"

save = partial(surface.save, LAST_RELEASE)


def public_paths(reference: dict[str, Any]) -> Iterator[str]:
    """`reference` holds the globals of the script that writes the release's API page."""
    for name in PUBLIC_MODULES.split():
        module = import_module(name)
        defined = [
            getattr(target, "name", None) or getattr(target, "id", "_")
            for node in ast.parse(inspect.getsource(module)).body
            for target in getattr(node, "targets", [getattr(node, "target", node)])
        ]
        names = getattr(module, "__all__", [each for each in defined if each[0] != "_"])
        yield from (f"{name}:{each}" for each in names)
    yield from PUBLIC_OBJECTS.split()
    for entry in reference["ENTRIES"]:
        module, _, name = entry.rpartition(".")
        yield f"{module or reference['resolve'](name).__module__}:{name}"


def record_python() -> None:
    """Describe each object once, under its first path, and list its other paths as aliases.

    The members that the API page leaves out are recorded apart, so that no later release adds to them.
    """
    described, aliases, first_paths = {}, {}, {}
    reference = runpy.run_path("scripts/reference.py")
    undocumented = members.undocumented(reference)
    by_class = {reference["resolve"](name): found for name, found in undocumented.items()}
    for path in public_paths(reference):
        value = pkgutil.resolve_name(path)
        if isinstance(value, TypeVar | ParamSpec):
            continue
        if (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__.startswith("tq."):
            first = first_paths.setdefault(value, path)
            if others := {path, f"{value.__module__}:{value.__name__}"} - {first}:
                aliases.setdefault(first, set()).update(others)
            if first != path:
                continue
        internal = set(reference["INTERNAL"].get(path.partition(":")[2], "").split())
        internal |= by_class.get(value, set()) if inspect.isclass(value) else set()
        described[path] = {
            fact
            for fact in surface.of_object(value)
            if fact[0] == "!" or (fact[1:] if fact[0] == "." else "__init__") not in internal
        }
        for name, member in surface.own_members(value) if inspect.isclass(value) else ():
            is_method = inspect.isfunction(member) or isinstance(member, classmethod | staticmethod)
            if is_method and name not in internal and (name[0] != "_" or name in PUBLIC_SPECIAL_METHODS):
                described[f"{path}.{name}"] = surface.of_object(getattr(value, name))
    save("python", described)
    save("aliases", aliases)
    save("internal", undocumented)


def record_data() -> None:
    asyncio.run(write_directories())
    # RocksDB's info logs are left out because they contain absolute paths.
    options = ["--exclude=LOG*", "--exclude=LOCK", "--sparse", "--sort=name", "--numeric-owner", "--mtime=@0"]
    archive = surface.directory_of(LAST_RELEASE) / "directories.tar.xz"
    subprocess.run(["tar", *options, "-cJf", archive, *DIRECTORIES], check=True)


def record() -> None:
    surface.directory_of(LAST_RELEASE).mkdir(exist_ok=True)
    record_python()
    save("tuples", surface.of_tuples())
    save("settings", surface.of_settings())
    save("command_lines", surface.of_command_lines())
    save("grpc", surface.of_grpc())
    save("metrics", surface.of_metrics())
    save("log_events", surface.of_log_events(LOG_CALLS))
    save("openapi", surface.of_openapi(asyncio.run(read_openapi(Path("empty")))))
    save("rows", {kind: set() for kind in rows.declared_kinds()})
    record_data()


def main() -> int:
    with TemporaryDirectory() as directory:
        release = extract_release(Path(directory), LAST_RELEASE, ("tq", "lab", "scripts"))
        (release.path / "tests").symlink_to(ROOT / "tests")
        anonymous = [
            "unshare",
            "--map-root-user",
            "--uts",
            "sh",
            "-c",
            'hostname localhost && exec "$@"',
            "sh",
        ]
        program = "from tests.integration.compatibility.record import record; record()"
        if code := subprocess.call([*anonymous, *release.python, "-B", "-c", program], cwd=directory):
            return code
        save("typescript", typescript.describe(typescript.build_release(release.path, LAST_RELEASE)))
        return 0


if __name__ == "__main__":
    sys.exit(main())
