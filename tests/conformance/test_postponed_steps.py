"""A Node task waits, and uses no retry, if a broker refuses its worker's key or has yet to be upgraded."""

import sys
from contextlib import ExitStack

from lab.processes import TCP_ONLY, broker_address
from tests.conformance.node import start
from tests.support.brokers import start_broker, write_admin_keys
from tests.support.waiting import DEADLINE_S
from tq import Client
from tq.version import FLOOR_VERSION

PROGRAM = """
import { connect, createServer } from "node:net";
import { once } from "node:events";
// As when nodes reload their keys one by one, only the second connection is refused.
const ports = [process.env.ACCEPTING, process.env.REFUSING];
const proxy = createServer((socket) => {
  const upstream = connect(Number(ports.shift() ?? process.env.ACCEPTING), "127.0.0.1");
  socket.on("error", () => {}).pipe(upstream.on("error", () => {})).pipe(socket);
}).listen(0, "127.0.0.1");
await once(proxy, "listening");
const address = `127.0.0.1:${proxy.address().port}`;
const app = new tq.App({ address, apiKey: "worker" });
const child = app.task("child", {}, () => null);
app.task("send", {}, async () => void (await child.send()));
const own = new tq.App({ address, apiKey: "wrong" });
app.task("own", {}, async () => void (await own.external("child").send()));
await app.work();
"""
WAITING = """
const app = new tq.App();
app.task("wait", {}, ({ id }, ctx) => ctx.waitForResult("other", id));
await app.work();
"""
BROKER = """
import runpy
from tq.broker.machine.commands import COMMANDS, AddWorkflowPart
from tq.version import CLUSTER_VERSION
COMMANDS[AddWorkflowPart] = COMMANDS[AddWorkflowPart]._replace(version=CLUSTER_VERSION)
runpy.run_module("tq.broker", run_name="__main__")
"""
"""A broker which pretends that waits for results came with the newest cluster version."""


def test_only_the_workers_own_key_requeues_the_task(tmp_path):
    with ExitStack() as stack:
        env = {}
        for name, key in (("REFUSING", "other"), ("ACCEPTING", "worker")):
            write_admin_keys(config := tmp_path / f"{name}.yaml", key)
            broker = stack.enter_context(start_broker(tmp_path / name, *TCP_ONLY, "--config", str(config)))
            env[name] = broker_address(broker).rpartition(":")[2]
        client = stack.enter_context(Client(broker_address(broker), api_key="worker"))
        worker = stack.enter_context(start(PROGRAM, tmp_path / "worker.log", env))

        def run(task_type):
            client.wait_for_tasks(
                [task_id := client.submit_task(task_type, b"{}", max_retries=0)], DEADLINE_S
            )
            return client.get_task(task_id)

        assert run("send").succeeded
        assert "not known to this broker" in worker.wait_for_event("step_postponed")["message"]
        assert run("own").error.startswith("AuthenticationFailed")


def test_a_task_that_needs_the_next_cluster_version_is_postponed(tmp_path):
    with ExitStack() as stack:
        held = ("--max-cluster-version", str(FLOOR_VERSION))
        broker = start_broker(tmp_path / "broker", *TCP_ONLY, *held, command=(sys.executable, "-c", BROKER))
        address = broker_address(stack.enter_context(broker))
        client = stack.enter_context(Client(address))
        worker = stack.enter_context(start(WAITING, tmp_path / "worker.log", {"TQ_BROKER_ADDR": address}))
        other = client.submit_task("other")
        task_id = client.submit_task("wait", f'{{"id": "{other}"}}'.encode(), max_retries=0)

        assert "needs cluster version" in worker.wait_for_event("step_postponed")["message"]
        assert not client.get_task(task_id).has_ended
