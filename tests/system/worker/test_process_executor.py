"""The process executor: crashes, errors and the lifecycle of children."""

import asyncio
import errno
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest

from lab.processes import wait_until
from tests.integration.worker import victim
from tests.integration.worker.harness import RunningWorker, running_worker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, async_wait_until
from tq.app.app import App
from tq.app.context import current
from tq.app.values.serialization import pack_arguments
from tq.clock import ManualClock
from tq.dialling.selector import Address
from tq.errors import BadRequest
from tq.messages import Abort, Extend, Heartbeat
from tq.model.task import Cause, lease_ms
from tq.worker.link.connection import ConnectOptions
from tq.worker.link.result_sender import LeaseKey
from tq.worker.runtime import EXIT_FAILED, Worker, WorkerOptions

OPTIONS = WorkerOptions(concurrency=1, app_path=victim.PATH, heartbeat_ms=100)


def arguments(*args: object) -> bytes:
    return pack_arguments(args, {}, of="test")


@pytest.mark.parametrize(
    ("handler", "args", "message"),
    [
        ("process.exit_with", (3,), "exited with code 3"),
        ("process.exit_with", (0,), "exited with code 0"),
        ("process.kill_self", (victim.SIGKILL,), "killed by signal 9 (SIGKILL)"),
        ("process.segfault", (), "killed by signal 11 (SIGSEGV)"),
    ],
)
async def test_a_child_that_dies_is_a_crash_with_its_exit_code_or_signal(
    handler: str, args: tuple[object, ...], message: str
) -> None:
    async with running_worker(victim.make_app(), OPTIONS) as it:
        outcome = await it.broker.settlement(it.broker.submit(handler, arguments(*args)))
        assert outcome.cause == Cause.CRASH
        assert message in outcome.error
        after = await it.broker.settlement(it.broker.submit("process.double", arguments(21)))
        assert msgpack.unpackb(after.result) == 42


async def test_the_exit_of_a_child_is_noticed_without_process_descriptors(monkeypatch) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    async with running_worker(victim.make_app(), OPTIONS) as it:
        outcome = await it.broker.settlement(it.broker.submit("process.exit_with", arguments(3)))
        assert "exited with code 3" in outcome.error


async def test_an_exception_or_system_exit_in_a_child_is_an_error_and_the_child_lives() -> None:
    async with running_worker(victim.make_app(), OPTIONS) as it:
        before = await it.broker.settlement(it.broker.submit("process.pid", arguments()))
        for payload, word, cause in (
            (arguments("x", "y"), "TypeError", Cause.ERROR),
            (b"\xc1", "msgpack", Cause.FATAL),
        ):
            outcome = await it.broker.settlement(it.broker.submit("process.double", payload))
            assert outcome.cause == cause
            assert word in outcome.error
        for handler in ("process.raise_system_exit", "process.exit_in_inner_task"):
            outcome = await it.broker.settlement(it.broker.submit(handler, arguments()))
            assert outcome.cause == Cause.ERROR
            assert "SystemExit: 7" in outcome.error
        after = await it.broker.settlement(it.broker.submit("process.pid", arguments()))
        assert before.result == after.result


async def test_progress_and_extension_reach_the_broker_from_a_child() -> None:
    async with running_worker(victim.make_app(), OPTIONS) as it:
        key = it.broker.submit("process.tell_and_extend", arguments())
        outcome = await it.broker.settlement(key)
        assert msgpack.unpackb(outcome.result)[1:] == [1, key[1]]
        await it.broker.until(lambda: bool(it.broker.of_type(Extend)))
        assert it.broker.of_type(Extend)[0].items[0][:2] == key


async def test_leftover_thread_cannot_report_for_the_next_task() -> None:

    async with running_worker(victim.make_app(), OPTIONS) as it:
        await it.broker.settlement(it.broker.submit("process.leave_thread", arguments()))
        key = it.broker.submit("process.wake_thread", arguments())
        assert (await it.broker.settlement(key)).cause == Cause.DONE
        await it.broker.until(lambda: bool(it.broker.of_type(Extend)))
        items = [item for asked in it.broker.of_type(Extend) for item in asked.items]
        assert [item[:2] for item in items] == [key]
        assert items[0][2] <= lease_ms(30_000)


async def test_progress_is_sent_with_the_next_heartbeat() -> None:
    app = App()
    release = asyncio.Event()

    @app.task(name="slow")
    async def slow() -> None:
        current().progress(0.25, "a quarter")
        await release.wait()

    async with running_worker(app, OPTIONS) as it:
        key = it.broker.submit("slow", arguments())
        progress = (key[0], 250, "a quarter")
        await it.broker.until(
            lambda: any(progress in heartbeat.progress for heartbeat in it.broker.of_type(Heartbeat))
        )


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file of an app in the directory in which the worker starts; children find it nowhere else."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "own_app.py"
    file.write_text("from tests.integration.worker.victim import make_app\n")
    return file


async def test_a_handler_that_leaves_the_directory_does_not_keep_children_from_finding_the_app(
    module: Path,
) -> None:
    async with running_worker(victim.make_app(), replace(OPTIONS, app_path=f"{module.stem}:make_app")) as it:
        os.chdir("/")
        await it.broker.settlement(it.broker.submit("process.exit_with", arguments(1)))
        after = await it.broker.settlement(it.broker.submit("process.double", arguments(21)))
        assert after.cause == Cause.DONE


async def test_task_is_requeued_when_children_cannot_load_the_app(module: Path) -> None:
    async with running_worker(victim.make_app(), replace(OPTIONS, app_path=f"{module.stem}:make_app")) as it:
        await asyncio.to_thread(module.write_text, "raise RuntimeError('half a deployment')\n")
        await it.broker.settlement(it.broker.submit("process.exit_with", arguments(1)))
        outcome = await it.broker.settlement(it.broker.submit("process.double", arguments(21)))
        assert (outcome.cause, outcome.delay_ms > 0) == (Cause.RELEASED, True)
        assert "it did not run" in outcome.error


@asynccontextmanager
async def waiting_for_a_child(
    module: Path, clock: ManualClock
) -> AsyncIterator[tuple[RunningWorker, LeaseKey]]:
    """Submit a 60 s task whose only child blocks in the App's import until `gate` is written."""
    gate = module.with_name("gate")
    os.mkfifo(gate)
    options = replace(OPTIONS, app_path=f"{module.stem}:make_app")
    async with running_worker(victim.make_app(), options, clock=clock) as it:
        text = f"open({str(gate)!r}).read()\nfrom tests.integration.worker.victim import make_app\n"
        await asyncio.to_thread(module.write_text, text)
        await it.broker.settlement(it.broker.submit("process.exit_with", arguments(1)))
        key = it.broker.submit("process.double", arguments(21), timeout_ms=60_000)
        await async_wait_until(lambda: it.worker.counts.running == 1)
        yield it, key


async def test_task_is_requeued_when_no_child_starts_before_its_timeout(module: Path) -> None:
    clock = ManualClock()
    async with waiting_for_a_child(module, clock) as (it, key):
        clock.advance(60_000)
        outcome = await it.broker.settlement(key)
        assert (outcome.cause, outcome.delay_ms) == (Cause.RELEASED, 0)


async def test_lease_is_extended_after_waiting_for_a_child(module: Path) -> None:
    clock = ManualClock()
    async with waiting_for_a_child(module, clock) as (it, key):
        clock.advance(50_000)
        await asyncio.to_thread(module.with_name("gate").write_text, "")
        assert (await it.broker.settlement(key)).cause == Cause.DONE
        (extend,) = it.broker.of_type(Extend)
        assert extend.items == ((*key, 71_000),)


async def test_timed_out_child_is_not_reported_as_out_of_memory() -> None:
    async with running_worker(victim.make_app(), OPTIONS) as it:
        outcome = await it.broker.settlement(it.broker.submit("process.block", arguments(), timeout_ms=100))
        assert outcome.cause == Cause.TIMEOUT
        assert "memory" not in outcome.error


async def test_a_child_that_is_killed_as_its_task_ends_gets_no_other(tmp_path: Path) -> None:
    async with running_worker(victim.make_app(), replace(OPTIONS, concurrency=2)) as it:
        first = it.broker.submit("process.exit_on_request", arguments(str(tmp_path)))
        second = it.broker.submit("process.double", arguments(21))  # waits: the other child only starts
        await async_wait_until(lambda: it.worker.counts.running == 2)
        # Block the worker while the result arrives, so that it sees the cancel first.
        (tmp_path / "end").touch()
        wait_until((tmp_path / "ended").exists, DEADLINE_S, what=lambda: "the outcome was not sent")
        it.session.on_abort(Abort(((*first, "by request"),)))
        assert (await it.broker.settlement(first)).cause == Cause.CANCELLED
        assert (await it.broker.settlement(second)).cause == Cause.DONE


async def test_a_child_for_which_there_was_no_descriptor_is_started_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    socketpair, failures = socket.socketpair, [OSError(errno.EMFILE, "Too many open files")]

    def scarce() -> tuple[socket.socket, socket.socket]:
        if failures:
            raise failures.pop()
        return socketpair()

    async with running_worker(victim.make_app(), OPTIONS) as it:
        monkeypatch.setattr(socket, "socketpair", scarce)
        await it.broker.settlement(it.broker.submit("process.exit_with", arguments(1)))
        outcome = await it.broker.settlement(it.broker.submit("process.double", arguments(21)))
        assert (outcome.cause, failures) == (Cause.DONE, [])


async def test_children_end_when_their_worker_ends() -> None:
    async with running_worker(victim.make_app(), OPTIONS) as it:
        outcome = await it.broker.settlement(it.broker.submit("process.pid", arguments()))
        pid = msgpack.unpackb(outcome.result)
    await async_wait_until(lambda: not os.path.exists(f"/proc/{pid}"))


async def test_a_worker_whose_children_cannot_load_the_app_does_not_start() -> None:
    dialing = ConnectOptions((Address("127.0.0.1", 1),), "", None)
    worker = Worker(
        victim.make_app(), WorkerOptions(app_path="tests.integration.worker.no_such_module:app"), dialing
    )
    assert await worker.run() == EXIT_FAILED


async def test_process_tasks_require_an_app_path() -> None:
    with pytest.raises(BadRequest, match="MODULE:APP"):
        Worker(victim.make_app(), WorkerOptions(), ConnectOptions((Address("127.0.0.1", 1),), "", None))
