"""Native code that handles signals itself, as a JVM does."""

import sys

import pytest

from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it uses Linux's struct sigaction")

JOBS = """
    import ctypes, faulthandler, mmap, resource, signal
    from ctypes import c_int, c_size_t, c_void_p
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    libc, SA_SIGINFO = ctypes.CDLL(None), 4
    memory = mmap.mmap(-1, mmap.PAGESIZE)
    page = c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(memory)))
    quit = ctypes.cast(libc._exit, c_void_p)

    class Action(ctypes.Structure):
        _fields_ = [("handler", c_void_p), ("mask", c_int * 32), ("flags", c_int), ("restorer", c_void_p)]

    @ctypes.CFUNCTYPE(None, c_int, ctypes.POINTER(c_void_p), c_void_p)
    def on_fault(number, info, context):
        if info[2] != page.value:  # a signal that was raised again has no address
            os.abort()
        libc.mprotect(page, c_size_t(mmap.PAGESIZE), mmap.PROT_READ | mmap.PROT_WRITE)

    def start_runtime():
        action = Action(ctypes.cast(on_fault, c_void_p), flags=SA_SIGINFO)
        assert libc.sigaction(signal.SIGSEGV, ctypes.byref(action), None) == 0

    def reach_safepoint():
        assert libc.mprotect(page, c_size_t(mmap.PAGESIZE), 0) == 0
        ctypes.memset(page, 1, 1)
        return "recovered"

    @app.task
    def thread():
        return reach_safepoint()

    @app.task(kind="process")
    def child():
        return reach_safepoint()

    @app.task
    def take_sigterm():
        libc.signal(signal.SIGTERM, quit)

    @app.task
    def has_sigterm():
        libc.sigaction(signal.SIGTERM, None, ctypes.byref(action := Action()))
        return action.handler == quit.value

    start_runtime()
"""


@pytest.mark.parametrize(
    ("then", "flags"),
    [("", []), ("    faulthandler.disable()", ["--disable-fault-handler"])],
    ids=["by default", "with the switch"],
)
def test_a_runtime_keeps_its_fault_handler_but_not_the_stop_signals(project, then, flags):
    project.write(JOBS + then)
    worker = project.start("--concurrency", "1", *flags, env={"PYTHONFAULTHANDLER": ""})
    for name in ("thread", "child"):
        task_id = project.send(name)
        wait_until(lambda task_id=task_id: any(a.ended_ms for a in project.client.get_task(task_id).attempts))
        assert project.client.get_task(task_id).attempts[0].error == ""
        assert project.result(task_id) == "recovered"

    project.result(project.send("take_sigterm"))
    wait_until(lambda: not project.result(project.send("has_sigterm")), every=0.1)
    worker.terminate()
    assert worker.wait() == 0


def test_starting_a_child_runs_none_of_the_applications_fork_handlers(project):
    """One that waits for a lock of another thread would block the worker for good."""
    project.write("""
        os.register_at_fork(after_in_child=lambda: open("forked", "w").close())

        @app.task(kind="process")
        def ping(): return "pong"
    """)
    project.start("--concurrency", "1")

    assert project.result(project.send("ping")) == "pong"
    assert not (project.directory / "forked").exists()
