"""Records `v0.1.0/` from the release: `python -m tests.integration.compatibility.record`.

Run it only to pin more of the release, never to make a test pass. The imports inside the functions are the
release's own module paths. Needs `unshare`, because RocksDB writes the host name into its table files.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import pkgutil
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ParamSpec, TypeVar

from tests.integration.compatibility import surface
from tests.integration.compatibility.broker import RECORDED_AT_MS, read_contents, read_openapi, serving
from tests.support.paths import ROOT
from tests.support.release import extract_release
from tq import AsyncClient, Cause, RetryPolicy, State, verbs
from tq.clock import ManualClock
from tq.task import EndedTask, TaskSpec

PUBLIC_MODULES = """
    tq tq.errors tq.task tq.retry tq.ids tq.clock tq.config tq.logs tq.verbs tq.client.rustq tq.testing
    tq.worker.app tq.worker.middleware tq.worker.cron tq.worker.task_function tq.worker.definition
"""
PUBLIC_OBJECTS = """
    tq.client.tls:client_context tq.testing.memory_broker:MemoryBroker tq.testing.app_under_test:AppUnderTest
    tq.worker.context:TaskContext tq.broker.main:main tq.worker.main:main tq.admin.main:main
"""
PUBLIC_SPECIAL_METHODS = ("__call__", "__enter__", "__aenter__", "__await__", "__iter__")
LOG_CALLS = r"\b(debug|info|warning|error|critical|_complain|write)\)?$|news\."
HOUR_MS = 3_600_000


def public_paths() -> Iterator[str]:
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


def record_python() -> None:
    """Describe each object once, under its first path, and list its other paths as aliases."""
    described, aliases, first_paths = {}, {}, {}
    for path in public_paths():
        value = pkgutil.resolve_name(path)
        if isinstance(value, TypeVar | ParamSpec):
            continue
        if (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__.startswith("tq."):
            first = first_paths.setdefault(value, path)
            if others := {path, f"{value.__module__}:{value.__name__}"} - {first}:
                aliases.setdefault(first, set()).update(others)
            if first != path:
                continue
        described[path] = surface.of_object(value)
        for name, member in surface.own_members(value) if inspect.isclass(value) else ():
            is_method = inspect.isfunction(member) or isinstance(member, classmethod | staticmethod)
            if is_method and (name[0] != "_" or name in PUBLIC_SPECIAL_METHODS):
                described[f"{path}.{name}"] = surface.of_object(getattr(value, name))
    surface.save("python", described)
    surface.save("aliases", aliases)


def record_tuples() -> None:
    find = pkgutil.resolve_name
    tuples = {
        **surface.of_numbered_tuples("frame", find("tq.protocol.frame_types:TYPE_OF")),
        **surface.of_numbered_tuples("command", find("tq.broker.machine.commands:CODE_OF")),
        **surface.of_numbered_tuples("raft", find("tq.broker.replication.messages:_NUMBERS")),
    }
    surface.save("tuples", tuples)


async def write_tasks(client: AsyncClient, queue: str) -> None:
    """Leave a task in every state, using every log command that a request can cause."""

    def task_id(name: str) -> bytes:
        return f"{queue}-{name}".encode().ljust(16, b".")

    async def submit(name: str, task_type: str = "idle", **options: Any) -> None:
        spec = TaskSpec(task_id(name), task_type, b"\x00\xff" + name.encode(), queue, **options)
        await client.call(verbs.Submit((spec,)))

    async def run(name: str, cause: Cause | None, **options: Any) -> None:
        await submit(name, "run", **options)
        (task,) = (await client.call(verbs.Claim(1))).tasks
        if cause is None:
            await client.call(verbs.Extend(((task.task_id, task.token, HOUR_MS),)))
            return
        outcome = {"result": b"\xffresult"} if cause is Cause.DONE else {"error": "ValueError: refusé"}
        await client.call(verbs.Settle((verbs.SettleItem(task.task_id, task.token, cause, **outcome),)))

    await client.call(verbs.Register(task_id("left"), f"{queue}-left", (queue,), ("run",), 1))
    await client.call(verbs.SetCapacity(0))
    await run("completed", Cause.DONE, metadata={"tenant": "a"})
    await run("dead", Cause.ERROR, max_retries=0)
    await run("retrying", Cause.ERROR, retry=RetryPolicy(base_ms=HOUR_MS, cap_ms=HOUR_MS))
    await client.drain_worker(f"{queue}-left")
    await client.call(verbs.Deregister())
    await client.call(verbs.Register(task_id("busy"), f"{queue}-busy", (queue,), ("run",), 0))
    await run("running", None)
    await submit("pending", priority=200, unique_key=f"{queue}-key", metadata={"tenant": "b"})
    await submit(
        "scheduled", schedule_at_ms=RECORDED_AT_MS + HOUR_MS, expires_at_ms=RECORDED_AT_MS + 9 * HOUR_MS
    )
    await submit("blocked", dependencies=(task_id("pending"),))
    await submit("expired", expires_at_ms=RECORDED_AT_MS - 1)
    for name in ("cancelled", "requeued", "deleted"):
        await submit(name)
        await client.call(verbs.Cancel(task_id(name)))
    await client.call(verbs.Retry(task_id("requeued"), 7))
    await client.call(verbs.ForgetMany((task_id("deleted"),)))
    await client.call(verbs.Import((EndedTask(task_id("imported"), "idle", State.COMPLETED, b"in", b"out"),)))
    await client.pause_queue(queue, "upgrade")


async def record_data() -> None:
    """Write three directories with the same contents: `stopped`, `backup` and `crashed`.

    `crashed` is what a power failure leaves: queue `one` is in its store, queue `two` only in its journal.
    """
    stopped, crashed = Path("stopped"), Path("crashed")
    for queue in ("one", "two"):
        async with serving(stopped, ManualClock(RECORDED_AT_MS)) as at, AsyncClient(at["tcp"]) as client:
            await write_tasks(client, queue)
            if queue == "two":
                shutil.copytree(stopped / "journal", crashed / "journal")
                await client.backup(str(Path.cwd() / "backup"))
                surface.save("contents", await read_contents(client))
        if queue == "one":
            shutil.copytree(stopped, crashed, ignore=shutil.ignore_patterns("journal"))
    # RocksDB's info logs are left out because they contain absolute paths.
    options = ["--exclude=LOG*", "--exclude=LOCK", "--sparse", "--sort=name", "--numeric-owner", "--mtime=@0"]
    archive = [
        "tar",
        *options,
        "-cJf",
        surface.RECORDED / "directories.tar.xz",
        "stopped",
        "crashed",
        "backup",
    ]
    await asyncio.to_thread(subprocess.run, archive, check=True)


def record() -> None:
    surface.RECORDED.mkdir(exist_ok=True)
    record_python()
    record_tuples()
    surface.save("settings", surface.of_settings())
    surface.save("command_lines", surface.of_command_lines())
    surface.save("grpc", surface.of_grpc())
    surface.save("metrics", surface.of_metrics())
    surface.save("log_events", surface.of_log_events(LOG_CALLS))
    surface.save("openapi", surface.of_openapi(asyncio.run(read_openapi(Path("empty")))))
    asyncio.run(record_data())


def main() -> int:
    with TemporaryDirectory() as directory:
        release = extract_release(Path(directory))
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
        return subprocess.call([*anonymous, *release.python, "-B", "-c", program], cwd=directory)


if __name__ == "__main__":
    sys.exit(main())
