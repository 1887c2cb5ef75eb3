"""Runs commands in the Windows environment that `scripts/windows.sh` has made."""

import json
import os
import subprocess

import msgpack

from lab.processes import Process
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until

HOME = ROOT / "build/windows"
RUN = str(HOME / "run")
IN_TERMINAL = """exec <"$0" > >(trap '' INT HUP; exec cat) 2>&1; exec "$@" """
"""Makes $0 the controlling terminal. Windows' Python cannot write to a Linux file, so `cat` does."""
JSON_LOGS = {"TQ_LOG_FORMAT": "json"}


def run(*command, directory=ROOT, env=None, exit_code=0):
    """Return the output of a command, after checking its exit code."""
    done = subprocess.run(
        [RUN, *map(str, command)],
        cwd=directory,
        env=os.environ | (env or {}),
        input="",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        timeout=2 * DEADLINE_S,
        check=False,
    )
    assert done.returncode == exit_code, done.stdout
    return done.stdout


class Console(Process):
    """A command that keeps running in a console of its own."""

    def __init__(self, *command, directory, env=None):
        self._keyboard, self._terminal = os.openpty()
        super().__init__(
            ["bash", "-c", IN_TERMINAL, os.ttyname(self._terminal), RUN, *command],
            log_path=directory / f"{command[0]}.log",
            env=JSON_LOGS | (env or {}),
            directory=directory,
        )

    def press_ctrl_c(self):
        os.write(self._keyboard, b"\x03")

    def wait_for_events(self, name, count):
        wait_until(lambda: sum(line["event"] == name for line in self.events()) >= count, what=self.log_tail)

    def __exit__(self, *_):
        try:
            self.press_ctrl_c()
            self.wait()
        finally:
            self.kill()
            os.close(self._keyboard)
            os.close(self._terminal)


def start_broker(directory, *flags, port=0):
    ports = ("--port", str(port), "--rest-port", "0", "--grpc-port", "0")
    return Console("tq-broker", "--host", "127.0.0.1", *ports, *flags, directory=directory)


class Jobs:
    """Sends the tasks of `jobs.py` to a queue of their own, and starts workers for it."""

    def __init__(self, client, address, directory):
        self.client = client
        self._address = address
        self._directory = directory

    def start_worker(self, *flags, env=None):
        place = ("--broker-addr", self._address, "--queues", self._directory.name)
        return Console(
            "tq-worker", f"{__package__}.jobs:app", *place, *flags, directory=self._directory, env=env
        )

    def send(self, name, *, timeout=None, **arguments):
        options = {"queue": self._directory.name, "max_retries": 0, "timeout": timeout or 2 * DEADLINE_S}
        return self.client.submit_task(name, json.dumps(arguments).encode(), **options)

    def result(self, task_id):
        return msgpack.unpackb(self.client.wait_for_result(task_id, DEADLINE_S))

    def call(self, name, **arguments):
        return self.result(self.send(name, **arguments))

    def first_failure(self, task_id):
        return wait_until(lambda: [each for each in self.client.get_task(task_id).attempts if each.error])[0]
