"""Records the subprocesses that each attempt starts and how they end, and kills those of a stopped attempt.

A `Command` is a subprocess that `subprocess`, asyncio or `os.system` starts; see `patches`. An attempt
that starts none pays nothing. When an attempt is stopped:

1. Its running subprocesses are killed, and so is one that `Popen` is starting.
2. A subprocess whose stdin is an open pipe is left running, because libraries share such a process between
   tasks. It is killed once the attempt waits for it, or the program drops its object.
3. A subprocess that the attempt starts later is left running, because it may be the attempt's clean-up.
"""

from __future__ import annotations

import _thread
import gc
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

from tq import host
from tq.app.control import Stopped
from tq.app.interpreter.shared_locks import new_shared_lock
from tq.app.running import RUNNING, RunningTask
from tq.app.steps.subprocess_checks import Killed, Subprocesses
from tq.model.ids import to_text
from tq.telemetry.logs import get_logger
from tq.worker import signals
from tq.worker.subprocesses.process_trees import GRACE_S, GRACE_S_MIN, end_process_trees

if TYPE_CHECKING:
    from tq.app.steps.keys import Key

log = get_logger("worker")

FAILED_KEPT_MAX = 16
"""How many failed subprocesses are remembered for each attempt."""
DEADLINE_MARGIN_S = 0.2
"""How long before its timeout an attempt stops waiting to learn if a stop signal killed its subprocess.

An error then stays an error, and does not become a timeout.
"""


class Owner(NamedTuple):
    """The attempt that has started a subprocess, and the steps that it was in."""

    context: RunningTask
    steps: Sequence[Key]


class Command:
    """A subprocess that a task has started.

    It holds no reference to a Popen, whose pipes close when the task drops it. Times are monotonic.

    is_signalled_by_task: the task has sent it a signal through its `terminate`, `kill` or `send_signal`.
    is_ended_by_worker: `end_commands` has found it running.
    is_stdin_open: asks the pipe to its stdin. None if it has no such pipe, or no other task can use it.
    is_left: its attempt was stopped, and it keeps running because other tasks may use it.
    stopped_thread: the thread in which waiting for it has raised Stopped, if any.
    stop_claim: taken by the thread that kills it or leaves it running, and never released.
    """

    def __init__(self, owner: Owner, find_pids: Callable[[], list[int]]) -> None:
        self.context = ref(owner.context)
        self.steps = owner.steps
        self.find_pids = find_pids
        self.started_at = self.ended_at = time.monotonic()
        self.return_code: int | None = None
        self.is_signalled_by_task = self.is_ended_by_worker = False
        self.is_stdin_open: Callable[[], bool] | None = None
        self.is_left = False
        self.stopped_thread: int | None = None
        self.stop_claim = threading.Lock()

    @property
    def fatal_signal(self) -> int:
        """The stop signal or SIGKILL that it died of, if that came from outside its task. Otherwise 0."""
        number = 0 if self.is_signalled_by_task else host.signal_behind(self.return_code or 0)
        return number if number in signals.STOP_SIGNALS or number == host.KILL_SIGNAL else 0

    @property
    def has_failed(self) -> bool:
        return bool(self.return_code) and not self.is_signalled_by_task

    def has_succeeded(self) -> bool:
        """Whether the subprocess has exited with 0 or at the task's wish, even if nothing has waited for
        it.
        """
        if self.return_code is not None or self.is_signalled_by_task:
            return not self.has_failed
        return host.have_children_succeeded(self.find_pids())

    def stopped_by(self, context: RunningTask, used_at: float) -> int | None:
        """Return the signal that stopped both this subprocess and the worker, 0 for none, or None if not
        known yet.

        See `stop_casualties`. used_at: when the task was done with it, in case it has not been waited for.
        """
        ended_at, is_open = used_at if self.return_code is None else self.ended_at, False
        # A command may catch a signal and exit with any code, as ffmpeg does.
        for number in [self.fatal_signal] if self.fatal_signal else signals.spread_signals():
            if context.is_draining and signals.has_arrived(number, self.started_at, ended_at):
                return number
            may_follow = context.is_draining if number == host.KILL_SIGNAL else signals.is_taken(number)
            is_open |= may_follow and time.monotonic() < ended_at + signals.SPREAD_S
        return None if is_open and context.remaining > DEADLINE_MARGIN_S else 0

    def note_exit(self, return_code: int | None) -> None:
        if self.return_code is None and return_code is not None:
            self.ended_at = time.monotonic()
            self.return_code = return_code

    def leave_if_shared(self) -> bool:
        """Return whether the subprocess keeps running after its attempt's stop, since other tasks may use
        it.
        """
        self.is_left = True  # first, so that a concurrent `note_last_use` is not missed
        is_stdin_open = self.is_stdin_open
        may_be_shared = is_stdin_open is not None and is_stdin_open()
        self.is_left = may_be_shared
        return may_be_shared

    def note_last_use(self) -> None:
        """Note that no later task will use the subprocess, and kill it if it was only left running for them.

        Call this when its attempt waits for it, or has dropped it.
        """
        self.is_stdin_open = None
        if self.is_left:
            self.is_left = False
            with suppress(RuntimeError):  # `Thread.start` takes locks, which a finalizer must not
                _thread.start_new_thread(end_process_trees, (partial(_claim_pids, [self]),))

    def check_not_cut_short(self) -> None:
        """Raise Stopped, once, in a task that has waited for a subprocess which the worker has killed.

        The task would otherwise go on with partial output, and might save that as the result of a step. One
        that is already unwinding is left alone.
        """
        if not self.is_ended_by_worker or self.is_signalled_by_task or self.stopped_thread is not None:
            return
        if sys.exception() is None and (context := self.context()) and context is RUNNING.get(None):
            self.stopped_thread = threading.get_ident()
            raise Stopped("its command was ended")


_lock = new_shared_lock()
_commands: WeakKeyDictionary[RunningTask, list[Command]] = WeakKeyDictionary()
_pool_calls: WeakKeyDictionary[RunningTask, set[Future[Any]]] = WeakKeyDictionary()
_stopped: WeakSet[RunningTask] = WeakSet()


def commands_of(context: RunningTask) -> list[Command]:
    """Return the attempt's subprocesses that may still run, and the last ones that have failed."""
    return _commands.get(context, []) if _commands else []


def end_commands(context: RunningTask) -> None:
    """Kill a stopped attempt's subprocesses in the background, except those that other tasks may share.

    Only the first call has an effect.
    """
    if context in _stopped:
        return
    _stopped.add(context)
    end_or_leave(context, _running_commands(context))


def is_stopped(context: RunningTask) -> bool:
    return context in _stopped


def end_or_leave(context: RunningTask, commands: list[Command]) -> None:
    """Kill these subprocesses, except those whose stdin is an open pipe, which other tasks may share.

    Each is handled once, even if two threads pass it.
    """
    running = [each for each in commands if each.stop_claim.acquire(blocking=False)]
    left = [each for each in running if each.leave_if_shared()]
    if unshared := [each for each in running if each not in left]:
        end_process_trees(partial(_claim_pids, unshared))
    if left:
        text = (
            "a stopped task's subprocesses keep running: their stdin is open, so other tasks may use them; if"
            " one must not act on partial input, kill it in `except BaseException` or give it a complete file"
        )
        pids = [pid for each in left for pid in each.find_pids()]
        log.warning("subprocesses_left", text, task_id=to_text(context.delivery.task_id), pids=pids)
        _collect_dropped_later(left)


def end_all_commands(context: RunningTask) -> None:
    """Kill the subprocesses of a stopped attempt whose own process is about to be killed."""
    if running := _running_commands(context):
        end_process_trees(partial(_claim_pids, running), GRACE_S_MIN)


def _running_commands(context: RunningTask) -> list[Command]:
    return [each for each in commands_of(context) if each.return_code is None]


def _collect_dropped_later(left: list[Command]) -> None:
    """Schedule a garbage collection.

    A traceback's reference cycle may hold a dropped Popen, and an idle worker never collects garbage.
    """

    def collect() -> None:
        if any(each.is_left for each in left):
            gc.collect()

    timer = threading.Timer(GRACE_S, collect)
    timer.daemon = True
    with suppress(RuntimeError):  # thread limit reached
        timer.start()


def has_ended_commands(context: RunningTask) -> bool:
    """Whether the worker has killed a subprocess of this attempt, whose result may therefore be wrong."""
    return any(each.is_ended_by_worker for each in commands_of(context))


def has_raised_stopped(context: RunningTask, thread: int | None) -> bool:
    """Whether a wait for a killed subprocess has raised Stopped in this thread."""
    return thread is not None and any(each.stopped_thread == thread for each in commands_of(context))


def _claim_pids(commands: list[Command]) -> list[int]:
    """Return the process ids to kill for these subprocesses, except any that left the worker's group."""
    pids = []
    for command in commands:
        for pid in command.find_pids() if command.return_code is None else ():
            with suppress(ChildProcessError, ProcessLookupError):
                if host.is_running_child(pid) and host.is_in_own_group(pid):
                    command.is_ended_by_worker = True
                    pids.append(pid)
    if pids:
        text = (
            "killing a stopped task's subprocesses; if tasks share one, start it with start_new_session=True"
        )
        log.info("subprocesses_killed", text, pids=pids)
    return pids


def record(owner: Owner, find_pids: Callable[[], list[int]]) -> Command:
    context, command = owner.context, Command(owner, find_pids)
    with _lock:
        earlier = commands_of(context)
        running = [each for each in earlier if each.return_code is None]
        failed = [each for each in earlier if each.has_failed or each.is_ended_by_worker]
        _commands[context] = list(dict.fromkeys([*failed[-FAILED_KEPT_MAX:], *running, command]))
    if owner.steps and context.steps is not None:
        context.steps.check_subprocesses = partial(_check_subprocesses, context)
    return command


def _check_subprocesses(context: RunningTask, step: Key, ended_at: float) -> Subprocesses | Killed:
    """Return whether a step's subprocesses were disturbed; see `Steps.check_subprocesses`."""
    commands = [each for each in commands_of(context) if step in each.steps]
    if any(each.is_ended_by_worker for each in commands):
        return Killed("the worker has ended its command")
    numbers = [each.stopped_by(context, ended_at) for each in commands if not each.has_succeeded()]
    if number := next(filter(None, numbers), 0):
        return Killed(f"its command died of the {signal.Signals(number).name} that stopped the worker")
    return Subprocesses.NOT_KNOWN_YET if None in numbers else Subprocesses.UNDISTURBED


def record_pool_call(context: RunningTask, future: Future[Any]) -> None:
    with _lock:
        calls = _pool_calls.setdefault(context, set())
    calls.add(future)
    future.add_done_callback(calls.discard)


def pool_calls_of(context: RunningTask) -> list[Future[Any]]:
    """Return the unfinished calls that the attempt has given to thread pools, as with `asyncio.to_thread`."""
    return list(_pool_calls.get(context, ()))
