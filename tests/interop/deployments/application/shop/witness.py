"""Sends reports to the witness. As a program, this is the witness, which prints them."""

import json
import os
import socket
import time

ADDRESS = ("10.77.0.1", 7000)
"""The gateway of the tests' own network."""
BUFFER_BYTES = 4 << 20


def report(event, **fields):
    machine = os.environ.get("NODE_NAME") or socket.gethostname()
    with socket.socket(type=socket.SOCK_DGRAM) as out:
        out.sendto(json.dumps({"event": event, "at": time.time(), "on": machine, **fields}).encode(), ADDRESS)


if __name__ == "__main__":
    with socket.socket(type=socket.SOCK_DGRAM) as reports:
        reports.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        reports.bind(ADDRESS)
        while True:
            print(reports.recv(65_536).decode(), flush=True)
