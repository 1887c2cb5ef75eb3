"""The subprocess of a scenario. Its arguments are the scenario's directory, and what it does on SIGTERM.

It works until the file `last-stretch` exists, and then for longer than any limit that a worker has had.
It imports nothing from the tests, so that it starts quickly.
"""

import json
import os
import signal
import sys

TICK_S = 0.1
WAITING_TICKS_MAX = 3_000
LAST_TICKS = 100
"""Unlike a duration, a count stretches with the load."""
CLEAN_UP_S = 2.0
"""Workers have allowed 0.3 s and 4 s. This is far from both, so a late signal changes nothing."""


def record(directory, event, value):
    with open(f"{directory}/journal", "ab", buffering=0) as file:
        file.write(json.dumps([event, value]).encode() + b"\n")


def ticks(directory):
    for _ in range(WAITING_TICKS_MAX):
        if os.path.exists(f"{directory}/last-stretch"):
            break
        yield
    yield from range(LAST_TICKS)


def main(directory, on_sigterm):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    record(directory, "started", os.getpid())
    for _ in ticks(directory):
        if signal.sigtimedwait([signal.SIGTERM], TICK_S) and on_sigterm != "ignores":
            if on_sigterm == "cleans up":
                signal.sigtimedwait([], CLEAN_UP_S)
                record(directory, "subprocess", "cleaned up")
            return
    record(directory, "subprocess", "finished")
    sys.stdout.write(sys.stdin.readline())  # answers one request, if it has a pipe


if __name__ == "__main__":
    main(*sys.argv[1:])
