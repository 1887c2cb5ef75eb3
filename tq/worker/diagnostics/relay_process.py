"""The relay: a process that passes on the output of the tasks' subprocesses, and sends the worker a copy.

It holds the pipes, so they use none of the worker's descriptors. It lasts until the worker and all those
commands have closed their ends, so a command never dies of SIGPIPE. It never waits for the worker.

It runs as a script, with its socket as stdin, and imports only the standard library.
"""

import os
import select
import selectors
import signal
import socket
import struct
from contextlib import suppress

OPEN, FINISH = 0, 1
"""The worker's messages. OPEN carries a pipe and the descriptor to copy it to. FINISH ends the copies."""
DATA, FINISHED, CLOSED = 2, 3, 4
"""The relay's messages. FINISHED answers FINISH, and CLOSED says that no process can write any more."""
HEADER = struct.Struct(">BQI")
"""The type of a message, the number of its stream, and the length of the data that follows."""

READ_BYTES = 64 * 1024
LAST_READS_MAX = 16
"""The most reads of a pipe before the relay answers FINISH.

They empty the largest pipe, and bound a subprocess that never stops writing.
"""
UNSENT_BYTES_MAX = 64 * 1024
"""The most output kept per stream while the worker is not reading. It keeps only the last lines anyway."""


class Relay:
    def __init__(self, worker: socket.socket) -> None:
        self._worker = worker
        self._selector = selectors.DefaultSelector()
        self._streams: dict[int, tuple[int, int]] = {}
        """The pipe and the target of each stream."""
        self._unsent: dict[int, bytes] = {}
        """The output that has not been sent to the worker yet, for each stream that it has not finished."""
        self._outgoing = bytearray()
        self._is_connected = True

    def serve(self) -> None:
        self._worker.setblocking(False)
        self._selector.register(self._worker, selectors.EVENT_READ)
        while self._is_connected or self._streams:
            for key, events in self._selector.select():
                if key.data in self._streams:
                    self._pass_on(key.data)
                elif key.data is None and events & selectors.EVENT_READ:
                    self._receive()
            if self._is_connected:
                self._send()

    def _receive(self) -> None:
        try:
            header, descriptors, _, _ = socket.recv_fds(self._worker, HEADER.size, 2)
        except ConnectionError:
            header = b""
        if not header:
            self._is_connected = False
            self._unsent.clear()
            self._selector.unregister(self._worker)
            return
        message_type, stream, _ = HEADER.unpack(header)
        if message_type == OPEN:
            pipe, target = descriptors
            os.set_blocking(pipe, False)
            self._streams[stream] = pipe, target
            self._unsent[stream] = b""
            self._selector.register(pipe, selectors.EVENT_READ, stream)
            return
        for _ in range(LAST_READS_MAX):
            if stream not in self._streams or not self._pass_on(stream):
                break
        self._end_copies(stream, FINISHED)

    def _pass_on(self, stream: int) -> bool:
        """Read the stream's pipe once. Return whether it had data."""
        pipe, target = self._streams[stream]
        try:
            data = os.read(pipe, READ_BYTES)
        except BlockingIOError:
            return False
        if not data:
            self._selector.unregister(pipe)
            for descriptor in self._streams.pop(stream):
                os.close(descriptor)
            self._end_copies(stream, CLOSED)
            return False
        _write_all(target, data)
        if stream in self._unsent:
            self._unsent[stream] = (self._unsent[stream] + data)[-UNSENT_BYTES_MAX:]
        return True

    def _end_copies(self, stream: int, message_type: int) -> None:
        if data := self._unsent.pop(stream, b""):
            self._queue(DATA, stream, data)
        self._queue(message_type, stream)

    def _queue(self, message_type: int, stream: int, data: bytes = b"") -> None:
        self._outgoing += HEADER.pack(message_type, stream, len(data)) + data

    def _send(self) -> None:
        if not self._outgoing:
            for stream, data in self._unsent.items():
                if data:
                    self._queue(DATA, stream, data)
                    self._unsent[stream] = b""
        if self._outgoing:
            with suppress(BlockingIOError, ConnectionError):  # `_receive` notices that the worker is gone
                del self._outgoing[: self._worker.send(self._outgoing)]
        has_more = self._outgoing or any(self._unsent.values())
        self._selector.modify(self._worker, selectors.EVENT_READ | (selectors.EVENT_WRITE if has_more else 0))


def _write_all(target: int, data: bytes) -> None:
    with suppress(OSError):  # as for a log line
        while data:
            try:
                data = data[os.write(target, data) :]
            except BlockingIOError:  # another process has made the stream non-blocking
                waiting = select.poll()
                waiting.register(target, select.POLLOUT)
                waiting.poll()


def main() -> None:
    # Some platforms signal every process of a service. The commands still need a reader while they stop.
    for number in (
        signal.SIGTERM,
        signal.SIGINT,
        signal.SIGHUP,
        signal.SIGQUIT,
        signal.SIGUSR1,
        signal.SIGUSR2,
    ):
        signal.signal(number, signal.SIG_IGN)
    relay = Relay(socket.socket(fileno=0))
    # The parent exits, so a task that waits for all its children does not wait for the relay.
    if os.fork() == 0:
        relay.serve()


if __name__ == "__main__":
    main()
