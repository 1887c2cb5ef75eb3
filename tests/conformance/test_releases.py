"""Programs written for a released TypeScript SDK keep working, and so do the tasks that it left waiting."""

import shutil
from functools import cache

import pytest

from lab.processes import Process
from tests.conformance.node import PACKAGE, PRELUDE, evaluate, node, run
from tests.integration.compatibility import surface, typescript
from tests.support.release import (
    LAST_RELEASE,
    extract_release,
    is_unchanged_since,
    releases_since,
    upgrades_since,
)
from tests.support.waiting import wait_until
from tq import Client

FIRST_RELEASE = "0.4.0"
upgrades = pytest.mark.parametrize("release", upgrades_since(FIRST_RELEASE))

PUBLIC_TESTS = ("durable", "sending", "silence", "working")
"""The other module imports private files."""
WIDENED = {
    "1:Handler<Input,Result,TaskContext>": "1:Handler<Input,Result>",
    "2:Handler<Input,Result,TaskContext>": "2:Handler<Input,Result>",
    "2:Handler<Output,Result,TaskContext>": "2:Handler<Output,Result>",
    "0:Middleware<TaskContext>": "0:Middleware",
    "2:MessageOptions": "2:Abortable",
    "2:DeliveryOptions&MessageOptions": "2:DeliveryOptions",
    "type:(input:Input,ctx:Ctx)=>Result|PromiseLike<Result>": (
        "type:(input:Input,ctx:Context)=>Result|PromiseLike<Result>"
    ),
    "type:(call:()=>Promise<unknown>,ctx:Ctx)=>unknown": (
        "type:(call:()=>Promise<unknown>,ctx:Context)=>unknown"
    ),
}
"""Present types, each with the released type that it accepts. `test/types/contexts.mts` proves that."""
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
    const { CANCELLED: cancelled, QUEUE: queue } = process.env;
    const app = new tq.App();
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
    return cache(lambda release: typescript.build_release(tmp_path_factory.mktemp("release"), release))


@pytest.fixture(scope="module")
def current_surface():
    described = typescript.describe(PACKAGE)
    # Required members are recorded only beside optional ones, and up to 0.7.0, the contexts had none.
    released = surface.load("0.7.0", "typescript")
    for owner in ("Context", "TaskContext"):
        described[owner] -= {name.replace(f"{owner}.", "!") for name in released}
    for facts in described.values():  # a handler of a `TaskContext` accepts its subtype
        facts.update({fact.replace("HandlerContext>", "TaskContext>") for fact in facts})
    return {name: facts | {WIDENED.get(fact, fact) for fact in facts} for name, facts in described.items()}


def released_module(module):
    """`make test-typescript` takes only the modules that `test_node_suite` does not run."""
    is_repeat = is_unchanged_since(LAST_RELEASE, PACKAGE / f"test/{module}.test.mjs")
    return pytest.param(module, marks=pytest.mark.long("last-release") if is_repeat else ())


@pytest.mark.parametrize("release", releases_since(FIRST_RELEASE))
def test_nothing_released_was_removed_or_changed(release, current_surface):
    changes = surface.breaking_changes(surface.load(release, "typescript"), current_surface)

    assert not changes, "\n".join(changes)


@pytest.mark.parametrize("module", [released_module(each) for each in PUBLIC_TESTS])
def test_the_last_releases_own_tests_pass(module, env, tmp_path):
    directory = f"{typescript.SDK}/test"
    shutil.move(extract_release(tmp_path, LAST_RELEASE, [directory]).path / directory, tmp_path / "test")
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node_modules/tq-sdk").symlink_to(PACKAGE)

    report = run([node(), "--test-reporter=tap", f"test/{module}.test.mjs"], tmp_path, env)

    assert "\n# fail 0\n# cancelled 0\n" in report
    assert "\n# pass 0\n" not in report


@upgrades
@pytest.mark.parametrize("change", ["upgrade", "rollback"])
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


@upgrades
def test_an_error_parks_a_task_only_if_the_release_recorded_its_code(release, built, env, tmp_path):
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
