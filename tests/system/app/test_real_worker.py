"""Typed values through worker processes, and the client without POSIX-only functions."""

import subprocess
import sys
from pathlib import Path

from lab.processes import start_worker
from tests.support.paths import ROOT
from tests.unit.app import shop

WITHOUT_POSIX = """
import dataclasses, os, select, socket, sys
del select.poll, select.POLLIN, select.POLLOUT, os.fork, os.register_at_fork, socket.TCP_INFO
sys.modules.update(uvloop=None, fcntl=None, resource=None)
import tq
app = tq.App(sys.argv[1])

@dataclasses.dataclass
class Blob:
    data: bytes

print(app.task(lambda blob: None).send(Blob(bytes(8_000_000))).status(), "pydantic" in sys.modules)
"""


def test_sent_call_equals_a_direct_call_in_every_executor(tq_app, tmp_path: Path) -> None:
    with start_worker(tmp_path, tq_app.address, "tests.unit.app.shop:app", python_path=ROOT):
        for task in shop.ECHO.values():
            assert task.send(shop.VALUES).result(60) == shop.echo(shop.VALUES)
        handle = shop.ECHO["process"].send(shop.Plan.FREE)
        assert shop.app.handle(handle.id).result(60)[1] is shop.Plan.FREE
        assert shop.app.handle(tq_app.client.submit_task(shop.double.name, b'{"n": 21}')).result(60) == 42


def test_sending_needs_neither_posix_functions_nor_pydantic(tq_app) -> None:
    output = subprocess.check_output([sys.executable, "-c", WITHOUT_POSIX, tq_app.address], timeout=60)

    assert output.split() == [b"pending", b"False"]
