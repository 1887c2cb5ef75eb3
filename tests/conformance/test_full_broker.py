"""Node's tasks that send tasks finish on a full broker, and their worker warns when they cannot."""

from contextlib import ExitStack, contextmanager

import pytest

from lab.processes import TCP_ONLY, broker_address
from tests.conformance.node import start
from tests.support.brokers import start_broker
from tests.support.waiting import wait_until
from tq import Client, QueueFull

LIMIT = 30
PAGES = 12
PROGRAM = """
const app = new tq.App();
const leaf = app.task("leaf", {}, async () => null);
const options = { maxRetries: 0 };
const tasks = {
  plain: app.task("plain", options, async () => void [await leaf.send(), await leaf.send()]),
  bulk: app.task("bulk", options, async () => void (await leaf.sendMany([{}, {}]))),
  workflow: app.task("workflow", options, async () => void (await tq.group([leaf.s(), leaf.s()]).send())),
  durable: app.task("durable", options, async (_, ctx) => {
    await ctx.send("first", leaf.s());
    await ctx.send("second", leaf.s());
  }),
  endless: app.task("endless", options, async () => {
    for (const _ of [1, 2]) await tasks.endless.send();
  }),
};
for (let n = 0; n < Number(process.env.PAGES); n++) await tasks[process.env.KIND].send();
await app.work({ concurrency: 2 });
"""


@contextmanager
def crawling(directory, kind):
    """Yield a client and a worker, which starts on a broker that is full."""
    with ExitStack() as stack:
        flags = (*TCP_ONLY, "--queue-depth-threshold", str(LIMIT))
        address = broker_address(stack.enter_context(start_broker(directory, *flags)))
        client = stack.enter_context(Client(address))
        for _ in range(LIMIT - PAGES):
            client.submit_task("unserved", queue="unserved")
        env = {"TQ_BROKER_ADDR": address, "KIND": kind, "PAGES": str(PAGES)}
        worker = start(PROGRAM, directory / "worker.log", env)
        stack.callback(worker.kill)
        yield client, worker


@pytest.mark.parametrize("kind", ["plain", "bulk", "workflow", "durable"])
def test_a_backlog_of_senders_finishes(tmp_path, kind):
    with crawling(tmp_path, kind) as (client, worker):
        wait_until(
            lambda: client.list_tasks(status="completed", task_type="leaf").total == 2 * PAGES,
            what=worker.log_tail,
        )
        assert "step_postponed" not in worker.log_path.read_text()
        assert "sends_refused" not in worker.log_path.read_text()


def test_an_endless_crawl_stops_with_one_warning(tmp_path):
    with crawling(tmp_path, "endless") as (client, worker):
        wait_until(lambda: "sends_refused" in worker.log_path.read_text(), what=worker.log_tail)
        assert LIMIT < client.list_tasks(status="pending").total < 3 * LIMIT
        with pytest.raises(QueueFull):
            client.submit_task("leaf", call_timeout=2.5)  # both slots are refused again meanwhile
        assert worker.log_path.read_text().count("the limit must be raised") == 1
