// A node that hangs keeps its connections open. silence-rules.test.mjs checks the times.
import assert from "node:assert/strict";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import { describe, test } from "node:test";

import * as tq from "tq-sdk";

const BROKER = process.env.TQ_BROKER_ADDR;

/** Start a proxy to the broker. `hang` holds back what its clients send, until `resume`. */
async function startNode(t) {
  const [[host, port], links] = [BROKER.split(":"), []];
  const server = createServer((client) => {
    const broker = connect(Number(port), host);
    links.push([client, broker]);
    for (const socket of [client, broker]) socket.on("error", () => undefined);
    client.pipe(broker).pipe(client);
  }).listen(0, "127.0.0.1");
  await once(server, "listening");
  t.after(() => (server.close(), links.flat().forEach((socket) => socket.destroy())));
  return {
    address: `127.0.0.1:${server.address().port}`,
    server,
    links,
    hang: () => links.forEach(([client, broker]) => client.unpipe(broker)),
    resume: () => links.slice(0, 1).forEach(([client, broker]) => client.pipe(broker)),
  };
}

/** Return a task of an App with two nodes, whose connection to the first has hung. */
async function hungCluster(t) {
  const [first, second] = [await startNode(t), await startNode(t)];
  const app = new tq.App({ address: [first.address, second.address], sendTimeout: 15 });
  t.after(() => app.close());
  const task = app.external("unserved", { queue: "unserved" });
  await task.send();
  first.hang();
  return { first, second, task };
}

describe("a single broker behind two addresses", { concurrency: true }, () => {
  test("a hung node is left", async (t) => {
    const { first, second, task } = await hungCluster(t);
    await task.send();
    assert.deepEqual([first.links.length, second.links.length], [1, 1]);
  });

  test("a slow upload is not taken for a hung node", async (t) => {
    const { first, second, task } = await hungCluster(t);
    const sending = task.send({ data: new Uint8Array(8 << 20) });
    await once(first.server, "connection"); // the probe, when the usual time has run out
    first.resume();
    await sending;
    assert.equal(second.links.length, 0);
  });

  test("many unanswered requests do not keep a sender on a hung node", async (t) => {
    const { second, task } = await hungCluster(t);
    await Promise.all(Array.from({ length: 100 }, () => task.send({ data: new Uint8Array(40 << 10) })));
    assert.equal(second.links.length, 1);
  });
});
