"""Raises Stopped at every place where CPython can deliver it, in code that shares a lock."""

import importlib
import logging
import queue
import sys
import threading
import traceback
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from types import SimpleNamespace

import pytest

from tq.app.control import Stopped
from tq.app.resources.waits import Latch
from tq.client.sync.connection import ThreadWaiter
from tq.client.sync.waits import Signal
from tq.clock import sleep_interruptibly
from tq.worker.executors.critical_sections import Section, module_being_imported, section_of


def frames_to(frame):
    return [each for each, _ in traceback.walk_stack(frame)][::-1]


def section_at(frame):
    return section_of(frames_to(frame))


def takes(lock):
    if is_acquired := lock.acquire(blocking=False):
        lock.release()
    return is_acquired


def by_hand():
    lock = threading.Lock()

    def use():
        lock.acquire()
        try:
            len("")
        finally:
            lock.release()

    return use, lock


def wrapped():
    lock = threading.Lock()

    class Wrapper:
        def __enter__(self):
            lock.acquire()
            len("")

        def __exit__(self, *_):
            len("")
            lock.release()

    def use():
        with Wrapper():
            len("")

    return use, lock


def generated():
    lock = threading.Lock()

    @contextmanager
    def locked():
        lock.acquire()
        try:
            yield
        finally:
            len("")
            lock.release()

    def use():
        with locked():
            len("")

    return use, lock


def semaphore():
    permits = threading.Semaphore()

    def use():
        with permits:
            len("")

    class Probe:
        def acquire(self, blocking):
            return takes(permits._cond) and permits.acquire(blocking)

        release = permits.release

    return use, Probe()


def condition():
    changed = threading.Condition()

    def use():
        with changed:
            changed.wait(0.0001)
            changed.notify_all()

    return use, changed


def event():
    flag = threading.Event()
    return lambda: (flag.wait(0.0001), flag.set()), flag._cond


def fifo():
    items = queue.Queue()
    return lambda: (items.put(1), items.get()), items.mutex


def future():
    outcome = Future()
    return lambda: (outcome.set_result(1), outcome.result()), outcome._condition


def log_line():
    handler = logging.Handler()
    handler.emit = lambda record: None
    record = logging.makeLogRecord({})
    return lambda: handler.handle(record), handler.lock


def stop_at(use, number):
    """Raise Stopped at the nth function entry or return from C. Return its section, or None past the end."""
    numbers, section = count(), None

    def on_event(frame, kind, _):
        nonlocal section
        if kind in ("call", "c_return") and next(numbers) == number:
            section = section_at(frame)
            raise Stopped

    with suppress(Stopped, RuntimeError):  # the latter from releasing a lock that is not held
        sys.setprofile(on_event)
        try:
            use()
        finally:
            sys.setprofile(None)
    return section


@pytest.mark.parametrize(
    "make", [by_hand, wrapped, generated, semaphore, condition, event, fifo, future, log_line]
)
def test_no_lock_stays_held_after_a_stop_in_ordinary_code(make):
    harmful, harmless = set(), set()
    with ThreadPoolExecutor(1) as handler_thread:
        for number in count():
            use, lock = make()
            if (section := handler_thread.submit(stop_at, use, number).result()) is None:
                break
            (harmless if takes(lock) else harmful).add(section)

    assert Section.ORDINARY in harmless
    assert Section.ORDINARY not in harmful
    assert harmful or make is log_line


def test_the_import_machinery_is_critical_and_a_modules_code_is_named(tmp_path, monkeypatch):
    (tmp_path / "imported_by_a_task.py").write_text("def set_up():\n    len('')\n\nset_up()\n")
    monkeypatch.syspath_prepend(tmp_path)
    sections = {}

    def on_event(frame, kind, _):
        sections.setdefault(frame.f_code.co_name, set()).add(
            (section_at(frame), module_being_imported(frames_to(frame)))
        )

    sys.setprofile(on_event)
    try:
        importlib.__import__("imported_by_a_task")
    finally:
        sys.setprofile(None)
        del sys.modules["imported_by_a_task"]

    assert sections["_get_module_lock"] == {(Section.CRITICAL, "")}
    assert sections["set_up"] == {(Section.ORDINARY, str(tmp_path / "imported_by_a_task.py"))}


def sleep_for_a_reply(_):
    waiter = ThreadWaiter(deadline=0)
    waiter.prepare_sleep()
    waiter.sleep(0)


@pytest.mark.parametrize(
    "wait",
    [
        threading.Event().wait,
        Latch().wait,
        Signal().wait,
        sleep_for_a_reply,
        sleep_interruptibly,
        threading.main_thread().join,
    ],
)
def test_a_thread_that_sleeps_on_a_lock_can_be_stopped(wait):
    sections = set()

    def on_event(frame, kind, function):
        if kind == "c_return" and function.__name__ in ("acquire", "join"):
            sections.add(section_at(frame))

    def run():
        sys.setprofile(on_event)
        wait(0.0001)
        sys.setprofile(None)

    with ThreadPoolExecutor(1) as handler_thread:
        handler_thread.submit(run).result()

    assert Section.ORDINARY in sections


def test_a_name_alone_does_not_protect_a_function():
    def release(acquire):
        return section_at(sys._getframe()), acquire, "release"

    task = release

    assert task(1)[0] is Section.ORDINARY


@pytest.mark.parametrize(
    ("expression", "is_call"),
    [
        ("p.release", False),
        ("p.release.strip()", False),
        ("p.release[0].upper()", False),
        ("len(p.release) + len(p.acquire)", False),
        ("p.release == str()", False),
        ("release", False),
        ("lock.release()", True),
        ("lock.acquire(False)", True),
        ("lock.acquire(timeout=1 if p else 2)", True),
        ("lock.acquire(*[False], **{})", True),
        ("[lock][0].release().bit_length()", True),
        ("release()", True),
    ],
)
def test_only_a_call_protects_its_line(expression, is_call):
    names = {
        "p": SimpleNamespace(release="6.1", acquire=""),
        "lock": SimpleNamespace(release=int, acquire=lambda *_, **__: True),
        "release": int,
        "here": lambda: section_at(sys._getframe(1)),
    }

    exec(f"def task():\n    return ({expression}, here())[1]", names)

    assert names["task"]() is (Section.CRITICAL if is_call else Section.ORDINARY)
