"""A Node task with `onExhausted: "park"` is parked after a crash or a timeout, and on an older cluster."""

import json
import os
from contextlib import ExitStack

import pytest

from lab.processes import TCP_ONLY, broker_address
from tests.conformance import node
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client

GRACE_S = 0.5
"""No worker reconnects here, so the grace period only delays the return of a killed worker's task."""
WORKER = """
    import { existsSync, writeFileSync } from "node:fs";
    const { DIRECTORY } = process.env;
    const app = new tq.App({ onExhausted: "park" });
    const refund = app.task("refund", () => writeFileSync(`${DIRECTORY}/refunded`, ""));
    const bugs = {
      crash: () => process.kill(process.pid, "SIGKILL"),
      hang: ({ signal }) => new Promise((_, reject) => signal.addEventListener("abort", reject)),
      typo: () => null.typo,
    };
    app.task("order", async ({ bug }, ctx) => {
      await ctx.compensate("refund", refund.si());
      await ctx.step("charge", () => null);
      if (!existsSync(`${DIRECTORY}/fixed`)) await bugs[bug](ctx);
      return "shipped";
    });
    await app.work();
"""


@pytest.mark.parametrize(
    ("bug", "reason"),
    [
        ("crash", "parked: it crashed or lost its worker 3 times"),
        ("hang", "tq-admin retry"),
    ],
)
def test_the_task_is_parked_and_not_refunded(tmp_path, bug, reason):
    with ExitStack() as stack:
        broker = stack.enter_context(start_broker(tmp_path / "broker", *TCP_ONLY, grace_s=GRACE_S))
        client = stack.enter_context(Client(broker_address(broker), timeout=DEADLINE_S))
        env = os.environ | {"TQ_BROKER_ADDR": broker_address(broker), "DIRECTORY": str(tmp_path)}
        workers = []

        def serve():
            if not (workers and workers[-1].is_running):
                workers.append(stack.enter_context(node.start(WORKER, tmp_path / f"{len(workers)}.log", env)))
            if (task := client.get_task(task_id)).status == "dead_letter":
                client.retry_task(task_id)  # it timed out before its first step; otherwise this is refused
            return task

        timeout = "1s" if bug == "hang" else "5m"
        task_id = client.submit_task(
            "order", json.dumps({"bug": bug}).encode(), max_retries=0, timeout=timeout
        )
        wait_until(lambda: reason in serve().state_reason, what=lambda: serve().state_reason)

        (tmp_path / "fixed").touch()
        client.retry_task(task_id, max_retries=10)
        wait_until(lambda: serve().succeeded)

    assert not (tmp_path / "refunded").exists()
