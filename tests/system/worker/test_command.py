"""The `tq-worker` command against a real broker."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.processes import TCP_ONLY, Process, broker_address, program, start_worker, wait_until
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tests.system.worker import shop
from tq import App, TaskFailed
from tq.app.sending.handle import Handle
from tq.app.tasks.function import TaskFunction
from tq.errors import BrokerUnavailable

SHOP = "tests.system.worker.shop:app"


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A broker of its own, because these tests use the default queue."""
    with start_broker(tmp_path_factory.mktemp("broker"), *TCP_ONLY) as broker:
        yield broker_address(broker)


@pytest.fixture
def app(address: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[App]:
    """The shop's App, sending to this broker."""
    monkeypatch.setenv("TQ_BROKER_ADDR", address)
    yield shop.app
    shop.app.close()


def worker(directory: Path, address: str, *arguments: str, name: str = "worker") -> Process:
    return start_worker(directory, address, *arguments, name=name, python_path=ROOT)


def command(*arguments: str, **env: str) -> subprocess.CompletedProcess[str]:
    """Run `tq-worker` to its end."""
    return subprocess.run(
        [program("tq-worker"), *arguments],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
        cwd=ROOT,
        env=os.environ | env,
    )


def test_tasks_run_in_every_executor(app: App, address: str, tmp_path: Path) -> None:
    with worker(tmp_path, address, SHOP):
        text: Handle[str] = shop.greet.send("ann", loud=True)
        number: Handle[int] = shop.add.options(priority="high").send(1, b=2)
        sha: Handle[str] = shop.digest.send("x")
        assert text.result(timeout=DEADLINE_S) == "HELLO ANN"
        assert number.result(timeout=DEADLINE_S) == 3
        assert sha.result(timeout=DEADLINE_S) == shop.digest("x")
        assert text.status() == "completed"


def test_sigterm_to_a_handlers_subprocess_does_not_stop_the_worker(
    app: App, address: str, tmp_path: Path
) -> None:
    with worker(tmp_path, address, SHOP) as process:
        for _ in range(3):
            for task in (shop.end_helpers_in_thread, shop.end_helpers_in_process):
                assert task.send().result(timeout=DEADLINE_S) == [3, -signal.SIGTERM]
        assert all(event["event"] != "draining" for event in process.events())


def test_a_worker_serves_the_broker_of_its_app(address: str, tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(f"""
from tq import App
app = App({address!r})
@app.task
def double(n: int) -> int: return 2 * n
""")
    done = command("own:app", "--check", PYTHONPATH=str(tmp_path), TQ_BROKER_ADDR="")
    assert (done.returncode, address in done.stderr + done.stdout) == (0, True)
    done = command(
        *("own:app", "--check", "--broker-addr", "127.0.0.1:1"), PYTHONPATH=str(tmp_path), TQ_BROKER_ADDR=""
    )
    assert done.returncode == 1


async def test_async_code_sends_and_waits_the_same_way(app: App, address: str, tmp_path: Path) -> None:
    with worker(tmp_path, address, SHOP):
        handles = [await shop.greet.asend("bob"), *await shop.add.asend_many([(1, 2), (3, 4)])]
        results = [await handle.aresult(timeout=DEADLINE_S) for handle in handles]
        assert await handles[0].astatus() == "completed"
        await app.aclose()

    assert results == ["hello bob", 3, 7]


def test_calls_of_different_functions_go_in_one_batch(app: App, address: str, tmp_path: Path) -> None:
    with worker(tmp_path, address, SHOP):
        handles = app.submit_many([shop.greet.prepare("eve"), shop.add.prepare(20, 1)])
        assert [handle.result(timeout=DEADLINE_S) for handle in handles] == ["hello eve", 21]


def test_a_failed_task_raises_at_its_handle_with_the_handlers_error(
    app: App, address: str, tmp_path: Path
) -> None:
    with worker(tmp_path, address, SHOP), pytest.raises(TaskFailed, match="ValueError: bang"):
        shop.explode.send().result(timeout=DEADLINE_S)


def test_the_same_unique_key_gives_the_same_task(app: App) -> None:
    keyed = shop.add.options(unique_key="once", unique_ttl="1m", delay="1h")
    first, second = keyed.send(1, 2), keyed.send(1, 2)
    assert first == second
    first.cancel()
    assert first.status() == "cancelled"


@pytest.mark.parametrize("function", [shop.wait_long, shop.block_long])
def test_a_running_task_is_cancelled_by_force(
    app: App, address: str, tmp_path: Path, function: TaskFunction[[], object, object]
) -> None:
    with worker(tmp_path, address, SHOP):
        handle = function.send()
        wait_until(lambda: handle.status() == "in_progress", DEADLINE_S, what=handle.status)
        handle.cancel(force=True)
        with pytest.raises(TaskFailed, match="cancelled"):
            handle.result(timeout=DEADLINE_S)


def test_sending_without_a_broker_says_so() -> None:
    lonely = App("127.0.0.1:1")
    ping = lonely.task(name="ping")(lambda: None)
    with pytest.raises(BrokerUnavailable, match="127.0.0.1:1"):
        lonely.client.submit_tasks([ping.prepare().task], call_timeout="0.2s")
    lonely.close()


def test_the_built_in_handlers_are_served_without_an_app(address: str, tmp_path: Path) -> None:
    sender = App(address)
    handles = {
        name: sender.handler(name)(lambda payload: payload).send(payload)
        for name, payload in {
            "echo": b"\x00x",
            "sleep": b"0.01",
            "compute": b'{"operation": "divide", "a": 1, "b": 4}',
        }.items()
    }
    with worker(tmp_path, address):
        results = {name: handle.result(timeout=DEADLINE_S) for name, handle in handles.items()}
    assert results["echo"] == b"\x00x" and results["sleep"] == b"0.01"
    assert json.loads(results["compute"]) == {"result": 0.25}
    sender.close()


def test_ready_is_logged_once_registered_and_sigterm_drains(address: str, tmp_path: Path) -> None:
    with worker(tmp_path, address, SHOP, name="named") as process:
        assert process.wait_for_event("ready")["worker_id"] == "named"
        process.terminate()
        assert process.wait() == 0
        events = [event["event"] for event in process.events()]
        assert events == ["ready", "draining", "stopped"]


def test_second_signal_requeues_running_tasks(app: App, address: str, tmp_path: Path) -> None:
    with worker(tmp_path, address, SHOP) as process:
        handle = shop.block_long.send()
        wait_until(lambda: handle.status() == "in_progress", DEADLINE_S, what=handle.status)
        process.terminate()
        process.wait_for_event("draining")
        process.terminate()
        assert process.wait() == 0
    info = handle.info()
    assert (info.status, info.retry_count, info.counters.releases) == ("pending", 0, 1)
    handle.cancel()


def test_a_worker_ends_though_a_thread_that_a_handler_started_does_not(
    app: App, address: str, tmp_path: Path
) -> None:
    pid_file = tmp_path / "pid"
    with worker(tmp_path, address, SHOP) as process:
        handle = shop.block_another_thread.send(str(pid_file))
        wait_until(pid_file.exists, DEADLINE_S, what=process.log_tail)
        process.terminate()
        process.wait_for_event("draining")
        process.terminate()
        assert process.wait(DEADLINE_S) == 0
    handle.cancel()


def test_a_child_at_work_ends_when_its_worker_is_killed(app: App, address: str, tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    with worker(tmp_path, address, SHOP) as process:
        handle = shop.tell_pid_and_block.send(str(pid_file))
        pid = wait_until(
            lambda: pid_file.exists() and pid_file.read_text(), DEADLINE_S, what=process.log_tail
        )
        process.kill()
        wait_until(lambda: not _is_alive(int(pid)), DEADLINE_S, what=lambda: f"process {pid} is still there")
    handle.cancel(force=True)


def _is_alive(pid: int) -> bool:
    status = Path(f"/proc/{pid}/stat")
    try:
        return status.read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


def test_burst_empties_the_queue_and_ends(app: App, address: str, tmp_path: Path) -> None:
    # A queue of its own: the worker that another test killed may still be within its grace on the others.
    handles = shop.add.options(queue="burst").send_many([(number, 1) for number in range(50)])
    with worker(tmp_path, address, SHOP, "--burst", "--queues", "burst") as process:
        assert process.wait() == 0
    assert {handle.status() for handle in handles} == {"completed"}


def test_check_tells_a_reachable_broker_from_an_absent_one(address: str) -> None:
    assert command(SHOP, "--check", "--broker-addr", address).returncode == 0
    absent = command(SHOP, "--check", "--broker-addr", "127.0.0.1:1")
    assert absent.returncode == 1
    assert "cannot reach 127.0.0.1:1" in absent.stdout
    assert command("no_such_module:app", "--check", "--broker-addr", address).returncode == 1


def test_repeated_broker_addr_adds_addresses(address: str) -> None:
    assert command("--check", "--broker-addr", address, "--broker-addr", "127.0.0.1:1").returncode == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--concurrency", "0"), "concurrency"),
        (("--kind", "fibre"), "kind"),
        (("no_such_module:app",), "no module 'no_such_module'"),
        (("--no-such-flag",), "--no-such-flag"),
    ],
)
def test_invalid_usage_exits_with_2(arguments: tuple[str, ...], message: str) -> None:
    done = command(*arguments)
    assert done.returncode == 2
    assert message in done.stdout + done.stderr


def test_environment_variables_replace_flags(address: str) -> None:
    done = command(
        TQ_APP=SHOP, TQ_BROKER_ADDR=address, TQ_CONCURRENCY="9", TQ_BURST="true", TQ_WORKER_ID="env"
    )
    assert done.returncode == 0
    ready = next(
        event for line in done.stdout.splitlines() if (event := json.loads(line))["event"] == "ready"
    )
    assert (ready["capacity"], ready["worker_id"]) == (9, "env")


def test_help_shows_examples_and_exit_codes() -> None:
    done = command("--help")
    assert done.returncode == 0
    assert "shop.tasks:app --burst" in done.stdout and "exit codes:" in done.stdout
