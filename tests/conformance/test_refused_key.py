"""A broker's refusal of a Node worker's own key requeues a task, without using a retry."""

import signal

from lab.processes import TCP_ONLY, broker_address
from tests.conformance.node import start
from tests.support.brokers import start_broker, write_admin_keys
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client

PROGRAM = """
import { existsSync, writeFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
const app = new tq.App();
const child = app.task("child", {}, () => null);
async function pause({ taskId }) {
  writeFileSync(`${process.env.DIRECTORY}/${taskId}`, "");
  while (!existsSync(`${process.env.DIRECTORY}/refused`)) await setTimeout(10);
}
app.task("step", {}, (_, ctx) => ctx.step("charge", () => pause(ctx)));
app.task("send", {}, async (_, ctx) => void (await pause(ctx), await child.send()));
app.task("own", {}, async () => void (await new tq.App({ apiKey: "wrong" }).external("child").send()));
await app.work({ concurrency: 4 });
"""


def test_tasks_outlast_a_change_of_keys(tmp_path):
    write_admin_keys(config := tmp_path / "broker.yaml", "operator", "worker")
    with start_broker(tmp_path, *TCP_ONLY, "--config", str(config)) as broker:
        env = {"TQ_BROKER_ADDR": broker_address(broker), "TQ_API_KEY": "worker", "DIRECTORY": str(tmp_path)}
        with (
            start(PROGRAM, tmp_path / "worker.log", env) as worker,
            Client(broker_address(broker), api_key="operator") as client,
        ):
            own, *task_ids = [
                client.submit_task(name, b"{}", max_retries=0) for name in ("own", "step", "send")
            ]
            client.wait_for_tasks([own], timeout=DEADLINE_S)
            assert client.get_task(own).error.startswith("AuthenticationFailed")
            wait_until(lambda: all((tmp_path / each).exists() for each in task_ids), what=worker.log_tail)

            write_admin_keys(config, "operator")
            broker.send(signal.SIGHUP)
            broker.wait_for_event("reloaded")
            (tmp_path / "refused").touch()
            wait_until(lambda: worker.log_path.read_text().count("step_postponed") >= 2, what=worker.log_tail)
            write_admin_keys(config, "operator", "worker")
            broker.send(signal.SIGHUP)
            with start(PROGRAM, tmp_path / "restarted.log", env):  # `app.work` rejects if its key is refused
                client.wait_for_tasks(task_ids, timeout=DEADLINE_S)

            assert [client.get_task(each).status for each in task_ids] == ["completed"] * 2
