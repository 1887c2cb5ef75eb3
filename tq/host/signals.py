"""Which signals the system has."""

import signal
from collections.abc import Callable


def signals_named(*names: str) -> tuple[signal.Signals, ...]:
    """Return the signals of these names that exist on this system."""
    return tuple(signal.Signals[name] for name in names if hasattr(signal, name))


def _private_signal(below_last: int, *fallbacks: str) -> int:
    """Choose a signal for tq's own use.

    Prefer a real-time signal, because applications and Celery use SIGUSR1 and SIGUSR2.
    """
    if hasattr(signal, "SIGRTMAX"):
        return int(signal.SIGRTMAX) - below_last
    return next(iter(signals_named(*fallbacks)), 0)


HAS_SIGNALS = hasattr(signal, "SIGKILL")
"""Whether a process can handle a signal from another one. On Windows, any such signal kills it."""
KILL_SIGNAL = signals_named("SIGKILL", "SIGTERM")[0]
HANGUP_SIGNALS = signals_named("SIGHUP")
STACK_SIGNAL = _private_signal(3, "SIGURG")
"""The signal that asks another process to dump its stacks. It is 0 on Windows."""
WAKE_SIGNAL = _private_signal(4, "SIGVTALRM", "SIGINT")
"""The signal that interrupts a sleep of a child's main thread.

On Windows only SIGINT does that, and Ctrl-C does not reach a child.
"""


def ignore_hangups() -> None:
    """Ignore SIGHUP until a handler is installed, even across an exec."""
    for number in HANGUP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def remember_hangups() -> Callable[[], bool]:
    """Catch SIGHUP until another handler is installed. Returns a function that says whether one came."""
    received: set[int] = set()
    for number in HANGUP_SIGNALS:
        signal.signal(number, lambda caught, _: received.add(caught))
    return lambda: bool(received)
