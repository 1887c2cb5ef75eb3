import gc
import subprocess
import sys
import threading

import pytest

from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tq.app.interpreter.thread_frames import frames_of_all_threads, frames_of_thread

FINALIZERS_THAT_NEED_THE_THREAD_LIST = """
import gc, sys
from tq.app.interpreter.thread_frames import frames_of_all_threads

class Cycle:
    def __init__(self):
        self.itself = self

    def __del__(self):
        sys._current_exceptions()

for threshold in range(1, 20):
    gc.collect()
    gc.set_threshold(threshold)
    for _ in range(20):
        Cycle()
        frames_of_all_threads()
"""


def test_a_threads_frames_begin_with_the_outermost():
    own, frames = sys._getframe(), frames_of_thread(threading.get_ident())

    assert frames[0].f_back is None
    assert own in frames
    assert any(own in each for each in frames_of_all_threads())
    assert frames_of_thread(None) == []


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_garbage_collector_keeps_its_setting(is_enabled):
    (gc.enable if is_enabled else gc.disable)()
    try:
        frames_of_all_threads()
        assert gc.isenabled() is is_enabled
    finally:
        gc.enable()


def test_a_garbage_collection_cannot_deadlock_the_reading():
    command = [sys.executable, "-c", FINALIZERS_THAT_NEED_THE_THREAD_LIST]

    assert subprocess.run(command, cwd=ROOT, timeout=DEADLINE_S, check=False).returncode == 0
