"""What a failed attempt keeps of its output, and what reaches the worker's own."""

import asyncio
import logging
import os
import subprocess
import sys
import threading
from contextlib import ExitStack, redirect_stdout

import pytest

from tests.support.waiting import DEADLINE_S, wait_until
from tq import Fatal, TaskFailed, current

NOISY = ["sh", "-c", "echo out; echo err >&2; exit 3"]


@pytest.fixture
def kept(world, request):
    """Runs a function that fails as a task, and returns its attempt's lines without their times."""

    def run(function):
        handle = world.app.task(name=request.node.name, max_retries=0)(function).send()
        with pytest.raises(TaskFailed):
            world.finish(handle)
        return [line.partition(" ")[2] for line in handle.info().attempts[-1].logs.splitlines()]

    return run


def test_both_streams_are_kept_and_still_written(kept, capfd):
    write_held_since_import = lambda text, stream=sys.stderr: stream.write(text)  # noqa: E731  as loguru does

    def task():
        print("first", "line")
        write_held_since_import("\x1b[31msecond\x1b[0m\r\n")
        print("unfinished", end="", file=sys.stderr)
        raise ValueError

    assert kept(task) == ["INFO stdout: first line", "INFO stderr: second", "INFO stderr: unfinished"]
    output = capfd.readouterr()
    assert (output.out.count("first line\n"), output.err.count("second\x1b[0m")) == (1, 1)


def test_record_that_a_handler_prints_is_kept_once(kept):
    logger = logging.Logger("shop")
    logger.addHandler(logging.StreamHandler(sys.stderr))

    async def task():
        logger.warning("low stock")
        raise ValueError

    assert kept(task) == ["WARNING shop: low stock"]


@pytest.mark.parametrize("redraw", ["\r{}%", "{}%\r", "\n\r{}%\x1b[A"], ids=["return", "trailing", "nested"])
def test_redrawn_line_counts_once(kept, redraw):
    def task():
        current().logger.warning("low stock")
        for percent in range(61):
            print(redraw.format(percent), end="", flush=True)
        raise ValueError

    assert kept(task) == ["WARNING task: low stock", "INFO stdout: 60%"]


def run_blocking():
    subprocess.run(NOISY, check=True)


def run_with_the_streams_named():
    subprocess.run(NOISY, stdout=sys.stdout, stderr=sys.stderr, check=True)


async def run_async():
    raise Fatal(str(await (await asyncio.create_subprocess_exec(*NOISY)).wait()))


async def run_in_a_shell():
    raise Fatal(str(await (await asyncio.create_subprocess_shell(NOISY[2])).wait()))


@pytest.mark.parametrize("task", [run_blocking, run_with_the_streams_named, run_async, run_in_a_shell])
def test_output_of_a_command_is_kept_and_passed_on_once(kept, capfd, task):
    assert sorted(kept(task)) == ["INFO subprocess stderr: err", "INFO subprocess stdout: out"]
    output = capfd.readouterr()
    assert (output.out.splitlines().count("out"), output.err.splitlines().count("err")) == (1, 1)


def test_output_that_the_task_reads_is_its_own(kept):
    def task():
        subprocess.Popen(NOISY, -1, None, None, subprocess.DEVNULL, subprocess.DEVNULL).wait()
        print(subprocess.run(NOISY, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False).stdout)
        raise ValueError

    assert kept(task) == [r"INFO stdout: b'out\nerr\n'"]


@pytest.mark.parametrize("text", [True, False])
def test_captured_stderr_of_a_failed_command_is_kept(kept, text):
    def task():
        try:
            subprocess.run(NOISY, capture_output=True, text=text, check=True)
        except subprocess.CalledProcessError as error:
            raise ExceptionGroup("both", [ValueError(), error]) from error

    assert kept(task) == ["INFO subprocess stderr: err"]


def test_command_that_outlives_its_attempt_can_still_write(kept, capfd):
    started = []

    def task():
        started.append(subprocess.Popen(["sh", "-c", "read word; echo $word"], stdin=subprocess.PIPE))
        raise ValueError

    assert kept(task) == []
    started[0].communicate(b"later\n", DEADLINE_S)
    wait_until(lambda: "later\n" in capfd.readouterr().out)


def test_commands_cost_the_worker_no_descriptors_or_threads_of_their_own(kept):
    def usage():
        return len(os.listdir("/dev/fd")) + threading.active_count()

    def task():
        subprocess.run(["true"], check=True)  # starts the relay
        reading, writing = os.pipe()
        before = usage()
        commands = [subprocess.Popen(["sh", "-c", "cat; echo $0", str(n)], stdin=reading) for n in range(40)]
        with pytest.raises(PermissionError):
            subprocess.run([os.devnull], check=True)
        grown.append(usage() - before)
        os.close(writing)
        os.close(reading)
        raise Fatal(str([each.wait() for each in commands]))

    grown = []
    assert sorted(kept(task)) == sorted(f"INFO subprocess stdout: {n}" for n in range(40))
    assert grown[0] < 10  # the broker shares this process


@pytest.mark.parametrize("redirection", ["sys.stdout", "descriptor"])
def test_a_file_that_the_task_has_put_in_place_of_a_stream_is_the_commands_own(kept, tmp_path, redirection):
    def task():
        with (tmp_path / "output").open("w") as file, ExitStack() as stack:
            if redirection == "sys.stdout":
                stack.enter_context(redirect_stdout(file))
            else:
                original = os.dup(1)
                stack.callback(os.close, original)
                stack.callback(os.dup2, original, 1)
                os.dup2(file.fileno(), 1)
            stdout = sys.stdout if redirection == "sys.stdout" else None
            subprocess.run(["sh", "-c", "test -f /dev/stdout && echo whole"], stdout=stdout, check=True)
            read.append((tmp_path / "output").read_text())
        raise ValueError

    read = []
    assert kept(task) == []
    assert read == ["whole\n"]


@pytest.mark.parametrize(
    "options",
    [{"start_new_session": True}, {"process_group": 0}, {"preexec_fn": os.setsid}],
    ids=lambda each: next(iter(each)),
)
def test_a_detached_command_keeps_the_workers_streams(kept, capfd, options):
    assert kept(lambda: subprocess.run(NOISY, check=True, **options)) == []
    assert "out" in capfd.readouterr().out.splitlines()


def test_a_terminal_stays_a_terminal(kept):
    controller, terminal = os.openpty()
    codes, original = [], os.dup(1)

    def task():
        codes.append(subprocess.run(["test", "-t", "1"], check=False).returncode)
        raise ValueError

    os.dup2(terminal, 1)
    try:
        kept(task)
    finally:
        os.dup2(original, 1)
        for each in (controller, terminal, original):
            os.close(each)
    assert codes == [0]
