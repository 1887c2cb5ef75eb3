"""A send from Node is stored, or refused, like the same one from Python."""

import json
from datetime import datetime

import pytest

from tests.conformance.node import evaluate
from tests.support import sends
from tq import Client

NAMES = {
    "max_retries": "maxRetries",
    "result_ttl": "resultTtl",
    "unique_key": "uniqueKey",
    "schedule_at": "scheduleAt",
    "expires_at": "expires",
    "fair_key": "fairBy",
}
PROGRAM = """
const app = new tq.App();
const tasks = { plain: app.external("plain"), declared: app.external("declared") };
const outcomes = [];
for (const [type, options] of JSON.parse((await import("node:fs")).readFileSync(process.env.SENDS, "utf8"))) {
  for (const name of ["scheduleAt", "expires"]) if (options[name]) options[name] = new Date(options[name]);
  try {
    const handle = await tasks[type].send(JSON.parse(process.env.INPUT), options);
    outcomes.push(handle.id);
    if (options.uniqueKey !== "own") await handle.cancel();
  } catch (error) {
    assert(error instanceof tq.BadRequest, error);
    outcomes.push("refused");
  }
}
await app.close();
return outcomes;
"""


@pytest.fixture
def through_node(env, tmp_path):
    def send_all(listed):
        rows = [
            [each.task_type, {NAMES.get(name, name): value for name, value in each.options.items()}]
            for each in listed
        ]
        (path := tmp_path / "sends.json").write_text(json.dumps(rows, default=datetime.isoformat))
        return evaluate(PROGRAM, env | {"SENDS": str(path), "INPUT": json.dumps(sends.ARGUMENTS)})

    return send_all


def test_node_and_python_agree(env, through_node):
    listed = sends.generate(seed=7, count=60)
    listed.append(sends.Send("plain", {"timeout": None}, is_valid=False))
    with Client(env["TQ_BROKER_ADDR"]) as client:
        holder_id = sends.prepare(client, env["TQ_BROKER_ADDR"])
        for send, task_id in zip(listed, through_node(listed), strict=True):
            expected = sends.stored(client, sends.through_client(client, send), holder_id)
            assert (expected != sends.REFUSED) == send.is_valid, send
            assert sends.stored(client, task_id, holder_id) == expected, send
