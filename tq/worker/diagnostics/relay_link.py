"""Starts the process of `relay_process`, and receives its copies of the subprocesses' output."""

import codecs
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count
from subprocess import DEVNULL, run
from time import monotonic

from tq.app.interpreter.shared_locks import new_shared_lock
from tq.worker.diagnostics import relay_process
from tq.worker.diagnostics.relay_process import CLOSED, DATA, FINISH, HEADER, OPEN
from tq.worker.signals import signals_blocked

STREAMS_MAX = 400
"""The most streams that are relayed at once.

Each takes two of the relay's descriptors. It has the worker's limit, which is usually 1,024.
"""
START_WAIT_S = 10.0
WAIT_S = 5.0
"""The timeout of a request to the relay, which may be blocked writing to the worker's own output."""


class _Stream:
    def __init__(self, on_text: Callable[[str, int], None]) -> None:
        self.on_text = on_text
        self.decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self.is_finished = threading.Event()


class RelayLink:
    """The worker's connection to the process that relays the output of subprocesses.

    Thread-safe. The constructor raises OSError, RuntimeError or SubprocessError if it cannot start.
    """

    def __init__(self, descriptors_max: int) -> None:
        self.is_connected = True
        self._streams: dict[int, _Stream] = {}
        """The streams that the relay has not closed."""
        self._streams_max = min(STREAMS_MAX, descriptors_max // 3)
        self._numbers = count(1)
        self._sending = new_shared_lock()
        self._socket, theirs = socket.socketpair()
        try:
            with theirs, signals_blocked():
                _start_relay(theirs)
            self._socket.settimeout(WAIT_S)
            threading.Thread(target=self._receive, name="tq-relay", daemon=True).start()
        except BaseException:
            self._socket.close()
            raise

    def open(self, pipe: int, target: int, on_text: Callable[[str, int], None]) -> int | None:
        """Have a pipe copied to `target`, and return the stream's number. The caller may close both.

        on_text: is called in another thread, with some text and that number.

        Returns None if the relay has no room, and raises OSError if it is gone.
        """
        with self._sending:
            if len(self._streams) >= self._streams_max:
                return None
            number = next(self._numbers)
            self._streams[number] = _Stream(on_text)
            try:
                socket.send_fds(self._socket, [HEADER.pack(OPEN, number, 0)], [pipe, target])
            except OSError:
                del self._streams[number]
                raise
        return number

    def is_open(self, number: int) -> bool:
        return number in self._streams

    def finish(self, numbers: Iterable[int]) -> None:
        """Wait for what these streams have written so far, and end their copies. The relay goes on."""
        streams = {number: each for number in numbers if (each := self._streams.get(number))}
        deadline = monotonic() + WAIT_S
        with suppress(OSError):
            for number in streams:
                with self._sending:
                    self._socket.sendall(HEADER.pack(FINISH, number, 0))
            for each in streams.values():
                each.is_finished.wait(deadline - monotonic())

    def _receive(self) -> None:
        try:
            with suppress(OSError):
                while True:
                    message_type, number, length = HEADER.unpack(self._read(HEADER.size))
                    self._handle(message_type, number, self._read(length))
        finally:
            self.is_connected = False
            with self._sending:
                self._socket.close()
            for each in list(self._streams.values()):
                each.is_finished.set()

    def _read(self, length: int) -> bytes:
        data = b""
        while len(data) < length:
            with suppress(TimeoutError):  # that is for sends
                if not (part := self._socket.recv(length - len(data))):
                    raise ConnectionError("the relay has exited")
                data += part
        return data

    def _handle(self, message_type: int, number: int, data: bytes) -> None:
        if (stream := self._streams.get(number)) is None:
            return
        if message_type == DATA:
            stream.on_text(stream.decoder.decode(data), number)
            return
        if message_type == CLOSED:
            if not stream.is_finished.is_set():
                stream.on_text("\n", number)
            del self._streams[number]
        stream.is_finished.set()


def _start_relay(connection: socket.socket) -> None:
    if not sys.executable or getattr(sys, "frozen", False):
        raise RuntimeError("this program has no Python interpreter that could run the relay")
    run(
        [sys.executable, "-I", "-S", relay_process.__file__],
        stdin=connection.fileno(),
        stdout=DEVNULL,
        stderr=DEVNULL,
        cwd=os.sep,
        start_new_session=True,
        timeout=START_WAIT_S,
        check=True,
    )
