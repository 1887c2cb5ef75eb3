"""Large values between Python and Node, through any store. Each scenario has a broker of its own."""

import os
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace

import pytest

import tq
from lab.processes import TCP_ONLY, broker_address, start_worker
from tests.conformance import node
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S, wait_until

LARGE = "é" * 600_000
"""Above the limit of a step."""
PYTHON_WORKER = """
import os, tq
app = tq.App(offload=tq.Offload(os.environ["STORE_URL"]))

@app.task(name="double")
def double(text: str) -> str:
    return text * 2
"""
NODE_APP = """
    const {{ S3 }} = await import("@aws-sdk/client-s3");
    const app = new tq.App({{ offload: {{ store: {store} }} }});
    const double = app.external("double", {{}}, {{ first: "text" }});
    const relay = app.task("relay", {{ queue: "node" }}, async ({{ text }}, ctx) => {{
      const saved = await ctx.step("save", () => text + "!");
      return ctx.call("double", double.s({{ text: saved }}));
    }});
"""
WORK = 'await app.work({ queues: ["node"], release: `process ${process.pid}` });'
"""A new release resumes a parked task at once."""


@contextmanager
def site(directory, url):
    """Yield a broker with a Python worker, and ways to run Node programs with a store, given as source."""
    with ExitStack() as stack:
        address = broker_address(stack.enter_context(start_broker(directory, *TCP_ONLY)))
        env = os.environ | {"TQ_BROKER_ADDR": address}
        (directory / "doubling.py").write_text(PYTHON_WORKER)
        options = {"python_path": directory, "env": {"STORE_URL": url}}
        stack.enter_context(start_worker(directory, address, "doubling:app", **options))
        app = stack.enter_context(closing(tq.App(address, offload=tq.Offload(url))))

        def relay(text: str) -> str: ...

        yield SimpleNamespace(
            app=app,
            relay=app.external(name="relay", queue="node", max_retries=0)(relay),
            double=app.task(name="double")(lambda text: text),
            evaluate=lambda store, source: node.evaluate(NODE_APP.format(store=store) + source, env),
            worker=lambda store: node.start(NODE_APP.format(store=store) + WORK, directory / "node.log", env),
        )


def check_both_directions(site, store):
    with site.worker(store):
        assert site.relay.send(LARGE).result(DEADLINE_S) == f"{LARGE}!" * 2
        flow = site.double.s(LARGE) | site.relay.s()
        assert flow.send().result(DEADLINE_S) == f"{LARGE * 2}!" * 2
        source = """
            const text = "é".repeat(600_000);
            const flow = tq.chain(relay.s({ text }), tq.group(double.s(), double.si({ text: "a" })));
            return (await (await flow.send()).result()).map((each) => each.length);
        """
        assert site.evaluate(store, source) == [4 * 600_001, 2]
    assert len(site.app.client.kv.items("tq.offload.stores")) == 1, "both languages give the store one id"


def check_wrong_and_lost(site, store, wrong_stores, delete_objects):
    """wrong_stores: the source of each, and a part of the reason with which it parks a task."""
    send = 'return (await relay.send({ text: "x".repeat(600_000) }, { maxRetries: 0 })).id;'
    handle = site.app.handle(site.evaluate(store, send))
    for wrong, reason in wrong_stores:
        with site.worker(wrong) as worker:
            wait_until(
                lambda reason=reason: reason in site.app.client.get_task(handle.id).state_reason,
                what=worker.log_tail,
            )
    with site.worker(store):
        assert len(handle.result(DEADLINE_S)) == 2 * 600_001

    handle = site.app.handle(site.evaluate(store, send))
    delete_objects()
    with site.worker(store), pytest.raises(tq.OffloadFailed, match=r"the object \w{64} is missing"):
        handle.result(DEADLINE_S)
