"""Makes a fake broker's address act like a balancer whose first pick is a lost host. It needs Linux."""

import ctypes
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.support.waiting import wait_until

SO_ATTACH_FILTER = 26
SYN_SENT = "02"
LOAD_SOURCE_PORT, DROP, ACCEPT = (0x28, 0, 0, 0), (0x06, 0, 0, 0), (0x06, 0, 0, 0xFFFFFFFF)
"""Instructions of a classic socket filter."""
JUMP_IF_EQUAL = 0x15


@contextmanager
def first_pick_lost(broker):
    """Never answer the next connection, however often it repeats its SYN. Later ones reach the broker."""
    listener = broker.listener
    _attach(listener, [DROP])

    def drop_only_the_first():
        program = [LOAD_SOURCE_PORT]
        for port in wait_until(lambda: _connecting_ports(listener.getsockname()[1])):
            program += [(JUMP_IF_EQUAL, 0, 1, port), DROP]
        _attach(listener, [*program, ACCEPT])

    with ThreadPoolExecutor(1) as pool:
        dropping = pool.submit(drop_only_the_first)
        yield
        dropping.result()


def _connecting_ports(port):
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return [int(row[1][-4:], 16) for row in rows if row[3] == SYN_SENT and int(row[2][-4:], 16) == port]


def _attach(listener, program):
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    address = ctypes.addressof(code)
    listener.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(program), address))
