"""The parts of `tq.host` and `--dev` that matter on other systems, and that Linux can run."""

import socket
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from selectors import EVENT_READ, EVENT_WRITE

import pytest

from lab.ports import LOOPBACK, ReservedPort
from tq.host import windows_selector
from tq.worker.supervision.dev import _is_free


@pytest.mark.parametrize(("soft", "hard", "raised"), [(64, 256, 128), (200, 256, 200), (64, 100, 100)])
def test_the_file_limit_rises_within_the_hard_limit_and_never_falls(soft, hard, raised):
    program = (
        f"from resource import *; from tq import host; setrlimit(RLIMIT_NOFILE, {soft, hard});"
        "host.raise_file_limit(128); print(*getrlimit(RLIMIT_NOFILE))"
    )

    assert subprocess.check_output([sys.executable, "-c", program], text=True) == f"{raised} {hard}\n"


def test_the_wide_selector_reports_the_events_of_every_part(monkeypatch):
    monkeypatch.setattr(windows_selector, "SOCKETS_MAX", 2)
    with ExitStack() as stack, windows_selector.WideSelector() as selector:
        pairs = [[*map(stack.enter_context, socket.socketpair())] for _ in range(5)]
        for number, (ours, _) in enumerate(pairs):
            selector.register(ours, EVENT_READ, number)
        assert selector.select() == [], "a wait for the first part must not keep the others waiting"

        selector.modify(pairs[4][0], EVENT_READ | EVENT_WRITE, 4)
        for _, theirs in pairs[::2]:
            theirs.send(b".")

        found = {key.data: events for key, events in selector.select()}
    assert found == {0: EVENT_READ, 2: EVENT_READ, 4: EVENT_READ | EVENT_WRITE}


def test_dev_leaves_a_port_that_answers_even_if_it_can_bind_it(monkeypatch):
    """SO_REUSEPORT lets the bind succeed, as it does on macOS beside a server on 0.0.0.0."""
    monkeypatch.setattr(socket, "create_server", partial(socket.create_server, reuse_port=True))

    with socket.create_server((LOOPBACK, 0)) as server:
        assert not _is_free(server.getsockname()[1])


def test_dev_takes_a_port_whose_server_has_just_stopped():
    with ReservedPort() as port:
        address = LOOPBACK, port.number
        with socket.create_server(address) as server, socket.create_connection(address):
            server.accept()[0].close()

        assert _is_free(port.number)
