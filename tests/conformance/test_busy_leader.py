"""Node stays with a leader that holds it back, and leaves a frozen one."""

import pytest

from tests.conformance.node import PACKAGE, PRELUDE, node
from tests.integration.broker.api.bursts import check_senders_stay_until_it_freezes

SEND = 'await new tq.App({ sendTimeout: 120 }).external("large").send({ data: new Uint8Array(200 << 10) });'


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
async def test_a_busy_leader_is_left_only_when_it_freezes(tmp_path, has_tls):
    command = [node(), "--input-type=module", "--eval", PRELUDE + SEND]
    await check_senders_stay_until_it_freezes([command], tmp_path, has_tls=has_tls, cwd=PACKAGE)
