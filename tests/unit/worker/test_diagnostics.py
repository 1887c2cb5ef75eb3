"""How a death is described and attributed, and the bounds on stacks and logs."""

import subprocess
import sys

import pytest

from tq.app.interpreter.asyncio_internals import Frame
from tq.messages import Delivery
from tq.model.task import LOG_CHARS_MAX, Cause
from tq.worker.cgroups import ControlGroup
from tq.worker.diagnostics.crash_file import CrashFile, parse_dump
from tq.worker.diagnostics.exits import SAMPLES_KEPT, OomWatch, describe_exit
from tq.worker.diagnostics.stacks import FRAMES_MAX, format_stack
from tq.worker.diagnostics.task_logs import join_lines
from tq.worker.lease_keeper.attribution import Snapshot, blame

DUMP = """Fatal Python error: Segmentation fault

Thread 0x01 (most recent call first):
  File "/app/jobs.py", line 9 in other

Current thread 0x02 [tq-loop] (most recent call first):
  File "/app/gr\\xf6\\xdfe.py", line ??? in helper
  File "/app/jobs.py", line 5 in parse
"""


def lease(number, task_type, **fields):
    return Delivery(bytes([number]) * 16, 1, task_type, b"", 1, 1_000, "default", 150, 0, 3)._replace(
        **fields
    )


@pytest.mark.parametrize(
    ("groups", "path"),
    [
        ("0::/shop", "sys/fs/cgroup/shop/memory.events"),
        ("4:memory:/shop", "sys/fs/cgroup/memory/shop/memory.oom_control"),
        ("0::/", "proc/vmstat"),
    ],
)
def test_a_sigkill_is_out_of_memory_only_if_the_kernel_has_just_counted_one(tmp_path, groups, path):
    for name, text in (("proc/self/cgroup", groups), (path, "oom_kill 3")):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    oom = OomWatch(ControlGroup(tmp_path).count_oom_kills)
    (tmp_path / path).write_text("oom_kill 4")
    oom.sample()
    assert describe_exit(-9, oom).endswith("(SIGKILL): out of memory")
    assert describe_exit(-11, oom).endswith("(SIGSEGV)")
    for _ in range(SAMPLES_KEPT):
        oom.sample()
    assert describe_exit(-9, oom).endswith("not by the kernel's OOM killer")


def test_tasks_of_one_type_on_an_event_loop_share_the_blame():
    snapshot = Snapshot(parse_dump(DUMP), {}, [["/app/jobs.py", "parse", "parse"]])
    leases = [lease(1, "parse"), lease(2, "parse", is_isolated=True), lease(3, "other")]

    first, isolated, other = blame(
        snapshot, "died", [*leases, lease(4, "parse", is_prefetched=True)], frozenset()
    )

    assert [first.cause, isolated.cause, other.cause] == [Cause.CRASH, Cause.LEASE_LOST, Cause.RELEASED]
    assert "One of 2 running tasks" in first.error and first.error.endswith(
        '"/app/größe.py", line 0, in helper'
    )


def test_a_dump_without_a_thread_id_is_matched_by_the_handlers_frame():
    dump = """Fatal Python error: Segmentation fault

<Cannot show all threads while the GIL is disabled>
Stack (most recent call first):
  File "/app/jobs.py", line 5 in parse

Current thread's C stack trace (most recent call first):
  Binary file "/usr/bin/python3.14t", at _Py_DumpStack+0x4a [0x55b37a4b5b9e]
"""
    snapshot = Snapshot(parse_dump(dump), {}, [["/app/jobs.py", "parse", "parse"]])

    culprit, other = blame(snapshot, "died", [lease(1, "parse"), lease(2, "other")], frozenset())

    assert (culprit.cause, other.cause) == (Cause.CRASH, Cause.RELEASED)


CRASH_IN_OLDEST_THREAD = """
import ctypes, resource, sys, threading
from tq.worker.diagnostics.crash_file import CrashFile, CrashRecorder, install_fault_handler
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
fd, threads, depth = map(int, sys.argv[1:])
install_fault_handler()
recorder = CrashRecorder(CrashFile(fd), dumps_all_threads=True)
started = threading.Barrier(threads)

def parse(number, depth):
    if depth:
        parse(number, depth - 1)
    started.wait()
    ctypes.string_at(0) if number == 0 else threading.Event().wait()

for number in range(threads):
    def work(row, number=number):
        row[:] = bytes([number]) * 16
        parse(number, depth)
    threading.Thread(target=recorder.run_thread, args=[work]).start()
"""


@pytest.mark.parametrize(("threads", "depth"), [(150, 0), (3, 150)], ids=["many threads", "a deep stack"])
def test_the_culprit_is_found_beyond_the_limits_of_a_dump(threads, depth):
    file = CrashFile.create()
    command = [sys.executable, "-c", CRASH_IN_OLDEST_THREAD, *map(str, (file.fd, threads, depth))]
    subprocess.run(command, pass_fds=[file.fd], check=False)
    snapshot = Snapshot.read(file, {"handlers": [["<string>", "parse", "parse"]]})
    file.close()

    outcomes = blame(snapshot, "died", [lease(number, "parse") for number in range(threads)], frozenset())

    (culprit,) = (each for each in outcomes if each.cause != Cause.RELEASED)
    assert culprit.task_id == bytes(16) and "in parse\n" in culprit.error


def test_a_deep_stack_loses_its_middle():
    lines = format_stack([Frame("/app/jobs.py", number, "f") for number in range(1_000)]).splitlines()
    assert len(lines) == FRAMES_MAX + 2 and "line 0," in lines[1] and "line 999," in lines[-1]


def test_long_logs_lose_their_first_lines():
    text = join_lines(f"{number}:{'x' * 900}" for number in range(40))
    assert len(text) <= LOG_CHARS_MAX and [line[:3] for line in text.split("\n")] == [
        f"{n}:" for n in range(32, 40)
    ]


def test_the_latest_lines_outlive_their_process_after_the_ring_has_wrapped():
    file = CrashFile.create()
    source = f"""
from tq.worker.diagnostics.crash_file import CrashFile, CrashRecorder
recorder = CrashRecorder(CrashFile({file.fd}), dumps_all_threads=False)
for number in range(20_000):
    recorder.add_line(bytes(16), number % 2, f"é {{number}}")
"""
    subprocess.run([sys.executable, "-c", source], pass_fds=[file.fd], check=True)
    lines = file.read_lines(bytes(16), 1)
    file.close()
    assert len(lines) > 1_000 and lines == [f"é {number}" for number in range(1, 20_000, 2)][-len(lines) :]
