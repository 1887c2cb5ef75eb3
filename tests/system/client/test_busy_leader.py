"""Clients of this tree and of releases stay with a leader that holds them back, and leave a frozen one."""

import sys

import pytest

from tests.integration.broker.api.bursts import check_senders_stay_until_it_freezes
from tests.support.release import LAST_RELEASE, extract_release

PRELUDE = """
import asyncio, os, ssl, tq
authority = os.environ["TQ_TLS_CA"]
options = {"tls": ssl.create_default_context(cafile=authority) if authority else False, "timeout": 120}
addresses, payload = os.environ["TQ_BROKER_ADDR"], bytes(1 << 20)
"""
SENDS = (
    "tq.Client(addresses, **options).submit_task('large', payload)",
    "asyncio.run(tq.AsyncClient(addresses, **options).submit_task('large', payload))",
)


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
async def test_a_busy_leader_is_left_only_when_it_freezes(tmp_path, has_tls):
    pythons = [(sys.executable,), extract_release(tmp_path / "release", LAST_RELEASE).python]
    commands = [[*python, "-c", PRELUDE + send] for python in pythons for send in SENDS]
    await check_senders_stay_until_it_freezes(commands, tmp_path, has_tls=has_tls)
