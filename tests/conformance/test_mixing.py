"""Python, TypeScript and JSON callers that share tasks, limits and keys."""

import json
import re
from contextlib import closing
from urllib.request import Request, urlopen
from uuid import UUID

import pytest

import tq
from lab.processes import program, start_worker
from tests.conformance import node
from tests.conformance.programs import limited
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until

APP = "tests.conformance.programs.limited:app"
ORDER_ID = UUID(int=0xABC)
WORKER = """
    const app = new tq.App();
    app.task("echo", { queue: "node" }, (input, ctx) => ({ input, previous: ctx.previous ?? null }));
    await app.work();
"""


@pytest.fixture(scope="module")
def client(env):
    with tq.Client(env["TQ_BROKER_ADDR"], timeout=DEADLINE_S) as opened:
        yield opened


@pytest.fixture(scope="module")
def in_node(env, tmp_path_factory):
    """Runs code that has the generated `tasks`, beside a worker of each language."""
    directory = tmp_path_factory.mktemp("mixing")
    generated = node.run([program("tq-admin"), "typescript", APP], ROOT)
    (directory / "tasks.mts").write_text(generated)
    node.run(
        [node.PACKAGE / "node_modules/.bin/tsc", "--noCheck", "--module", "node16", "tasks.mts"], directory
    )
    prelude = (
        f"const tasks = (await import({json.dumps(str(directory / 'tasks.mjs'))})).declare(new tq.App());"
    )
    with (
        start_worker(directory, env["TQ_BROKER_ADDR"], APP, "--queues", "default", python_path=ROOT),
        node.start(WORKER, directory / "node.log", env),
    ):
        yield lambda source: node.evaluate(prelude + source, env)


def test_a_generated_task_is_sent_with_the_options_that_python_sends(in_node, client):
    call = f"{{ order: {{ id: '{str(ORDER_ID).upper()}' }}, tokens: 2.5 }}"
    sent = client.get_task(in_node(f"return (await tasks.everything.send({call})).id")).view

    expected = limited.everything.prepare(limited.Order(ORDER_ID), 2.5).task.spec_with(b"")
    for field in ("queue", "priority", "max_retries", "timeout_ms", "retry", "result_ttl_ms", "flow"):
        assert getattr(sent, field) == getattr(expected, field)


def test_both_languages_share_a_unique_key(in_node, client):
    (first,) = client.submit_tasks([limited.once.prepare("é", 2**60).task])

    assert in_node("return (await tasks.once.send({ tenant: 'é', n: 2n ** 60n })).id") == first
    assert in_node("return (await tasks.once.send({ tenant: 'é', n: 1 })).id") != first


def test_both_languages_share_a_rate_key(in_node, client):
    client.wait_for_result(*client.submit_tasks([limited.hourly.prepare("acme").task]))

    held = in_node("""
        const handle = await tasks.hourly.send({ tenant: "acme" });
        await (await tasks.hourly.send({ tenant: "other" })).result();
        return handle.id;
    """)

    assert "held by rate limit 'hourly'" in client.get_task(held).state_reason


def test_raw_and_batch_handlers_can_be_sent(in_node):
    assert in_node(f"""
        const flow = tq.chain(tasks.reverse.s(Uint8Array.of(1, 2, 3)), tasks.reverse.s(), tasks.reverse.s());
        const doubled = await tasks.double.send({{ orders: {{ id: "{ORDER_ID}", shop: 4 }} }});
        return [[...(await (await flow.send()).result())], await doubled.result()];
    """) == [[3, 2, 1], 8]


def result_over_rest(broker, env, path, body):
    address = broker.wait_for_event("ready")["addresses"]["rest"]
    headers = {"Content-Type": "application/json"}
    with urlopen(Request(f"http://{address}/api/v1/{path}", json.dumps(body).encode(), headers)) as reply:
        task_id = json.load(reply)["task_id"]
    with closing(tq.App(env["TQ_BROKER_ADDR"])) as app:
        return app.handle(task_id).result(DEADLINE_S)


@pytest.mark.usefixtures("in_node")
def test_a_json_object_sent_over_rest_is_an_input(broker, env):
    task = {"task_type": "echo", "queue": "node", "payload_json": {"n": 2**70 + 1}}

    assert result_over_rest(broker, env, "tasks", task) == {"input": {"n": 2**70 + 1}, "previous": None}


@pytest.mark.usefixtures("in_node")
def test_a_member_sent_over_rest_can_name_the_previous_result(broker, env):
    first = {"task_type": "echo", "queue": "node", "payload_json": {"n": 1}}
    second = {**first, "metadata": {"tq.input_name": "earlier"}}

    result = result_over_rest(broker, env, "workflows", {"chain": [{"task": first}, {"task": second}]})

    assert result["input"] == {"n": 1, "earlier": {"input": {"n": 1}, "previous": None}}


@pytest.mark.filterwarnings("ignore:echo is external")
def test_an_encrypted_input_says_why_typescript_cannot_read_it_and_is_retried(in_node, env):
    app = tq.App(env["TQ_BROKER_ADDR"], encryption=tq.Encryption(keys={"k1": bytes(range(32))}))

    handle = app.external(name="echo", queue="node")(lambda text: None).send("x")

    wait_until(lambda: handle.status() == "failed")
    assert re.search(r"the input is encrypted.*TypeScript SDK cannot", app.client.get_task(handle.id).error)
    app.close()


def test_an_offloaded_input_parks_its_task_on_a_worker_without_a_store(in_node, env, tmp_path):
    app = tq.App(env["TQ_BROKER_ADDR"], offload=tq.Offload(tmp_path.as_uri()))

    handle = app.external(name="echo", queue="node")(lambda text: None).send("x" * 11 * 1024**2)

    wait_until(lambda: re.match(r"parked: .* has none", app.client.get_task(handle.id).state_reason))
    handle.cancel(force=True)
    app.close()
