"""The TypeScript SDK keeps its documented names, and finishes the tasks that a release left waiting."""

from functools import cache

import pytest

from lab.processes import Process
from tests.conformance.node import PACKAGE, PRELUDE, evaluate, node
from tests.integration.compatibility import recordings, surface
from tests.support.release import (
    LAST_RELEASE,
    build_typescript,
    upgrades_since,
)
from tests.support.waiting import wait_until
from tq import Client

RELEASES = upgrades_since("0.4.0")

WORKER = """
    import { appendFileSync } from "node:fs";
    const { CALLS: calls, QUEUE: queue } = process.env;
    const call = (name, value) => (appendFileSync(calls, `${name}\\n`), value);
    const app = new tq.App();
    const pay = app.task("pay", { queue }, ({ cents }) => call("pay", cents));
    const refund = app.task("refund", { queue }, () => call("refund", null));
    app.task("order", { queue }, async (_, ctx) => {
      const quote = async () => (await ctx.emit("quoted"), call("quote", 2n ** 70n));
      const quoted = await ctx.step("quote", quote);
      const card = () => Promise.reject(Object.assign(new TypeError(call("card", "no")), { code: 402 }));
      const failure = await ctx.step("card", card).catch(({ name, message, code }) => [name, message, code]);
      const paid = await ctx.call("pay", pay.s({ cents: 250 }), { compensate: refund.si() });
      const loser = new AbortController();
      const wait = (name) => ctx.waitForSignal(name, { signal: loser.signal });
      const first = await Promise.race([wait("skip"), wait("note")]);
      loser.abort();
      const last = await ctx.waitForSignal("skip");
      await ctx.emit("done");
      return [String(quoted), failure, paid, first, last];
    });
    await app.work({ queues: [queue] });
"""
CANCELLING_WORKER = """
    import { existsSync } from "node:fs";
    const { CANCELLED: cancelled, QUEUE: queue, TQ_RELEASE: release } = process.env;
    const app = new tq.App(release === "v2" ? { replay: "lenient" } : {});
    app.task("order", { queue }, async (_, ctx) => {
      if (existsSync(cancelled)) throw new Error("the order was cancelled");
      await ctx.step("charge", () => 1);
      await ctx.waitForSignal("go");
    });
    await app.work({ queues: [queue] });
"""
START = """
    const order = await new tq.App().external("order", { queue: process.env.QUEUE }).send({});
    await order.signal("note", "first");
    return order.id;
"""
FINISH = """
    const [order, items] = [new tq.App().handle(process.env.ORDER), []];
    await order.signal("skip", "last");
    for await (const item of order.stream()) items.push(item);
    return [await order.result(), items];
"""


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    """Return a function that gives the package of a release."""
    return cache(lambda release: build_typescript(tmp_path_factory.mktemp("release"), release))


def test_no_documented_name_has_disappeared():
    assert recordings.losses(surface.released("typescript"), surface.of_typescript(PACKAGE)) == []


@pytest.mark.parametrize(
    ("release", "change"),
    [
        *(pytest.param(*each.values, "upgrade", marks=each.marks) for each in RELEASES),
        (LAST_RELEASE, "rollback"),
    ],
)
def test_a_waiting_task_finishes_on_the_other_version(release, change, built, env, tmp_path):
    before, after = (built(release), PACKAGE) if change == "upgrade" else (PACKAGE, built(release))
    env = env | {"CALLS": str(tmp_path / "calls"), "QUEUE": f"{change}-{release}"}

    def worker(package):
        command = [node(), "--input-type=module", "--eval", PRELUDE + WORKER]
        return Process(command, log_path=tmp_path / "worker.log", env=env, directory=package)

    with worker(before) as process, Client(env["TQ_BROKER_ADDR"]) as client:
        env["ORDER"] = order_id = evaluate(START, env)

        def is_in_the_last_wait():
            names = [step.name for step in client.list_steps(order_id)]
            return names.count("skip") == 2 and client.get_task(order_id).status == "blocked"

        wait_until(is_in_the_last_wait, what=process.log_tail)
    with worker(after):
        result, items = evaluate(FINISH, env)

    assert result == [str(2**70), ["TypeError", "no", 402], 250, "first", "last"]
    assert items == ["quoted", "done"]
    assert (tmp_path / "calls").read_text().split() == ["quote", "card", "pay"]


@pytest.mark.parametrize("release", RELEASES)
def test_an_error_parks_a_lenient_task_only_if_the_release_recorded_its_code(release, built, env, tmp_path):
    env = env | {"CANCELLED": str(tmp_path / "cancelled"), "QUEUE": f"error-{release}"}
    command = [node(), "--input-type=module", "--eval", PRELUDE + CANCELLING_WORKER]

    def worker(package, label):
        return Process(command, log_path=tmp_path / label, env=env | {"TQ_RELEASE": label}, directory=package)

    with Client(env["TQ_BROKER_ADDR"]) as client:
        order_id = client.submit_task("order", b"{}", queue=env["QUEUE"], max_retries=0)
        with worker(built(release), "v1"):
            wait_until(lambda: client.get_task(order_id).status == "blocked")
        (tmp_path / "cancelled").touch()
        with worker(PACKAGE, "v2"):
            client.signal(order_id, "go")
            wait_until(lambda: client.get_task(order_id).status in ("dead_letter", "scheduled"))

        assert client.get_task(order_id).status == ("dead_letter" if release == "0.4.0" else "scheduled")
