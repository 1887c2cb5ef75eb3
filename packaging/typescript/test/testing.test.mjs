// tq-sdk/testing, which needs tq-broker on PATH. tests/conformance/test_testing.py checks what it leaves behind.
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { App } from "tq-sdk";
import { startBroker } from "tq-sdk/testing";

import { gate, resultOf } from "./serving.mjs";

// As in an application, it exists before any test broker and has the settings of a deployment.
const app = new App({ address: "tq://127.0.0.1:1/shop", apiKey: "secret", tls: true });
const price = app.external("price", { queue: "python" });
const order = app.task("order", async (_, ctx) => (await ctx.call("price", price.s())) + 1);
const began = gate();
const endless = app.task("endless", (_, ctx) => (began.open(), once(ctx.signal, "abort")));

test("an application's own App is served by one broker after another", async (t) => {
  const [first, second] = await Promise.all([startBroker(), startBroker()]);
  t.after(() => Promise.all([first.stop(), second.stop()]));
  const listeners = process.listenerCount("SIGINT");
  const standIns = new App();
  standIns.task("price", { queue: "python" }, () => 41);

  await first.serve(app);
  await first.serve(standIns, { concurrency: 1 });
  assert.equal(await resultOf(order), 42);
  assert.equal(process.listenerCount("SIGINT"), listeners);
  await assert.rejects(first.serve(app, { concurrency: 0 }), { name: "BadRequest", message: /concurrency/ });
  assert.throws(() => second.connect(app), { name: "BadRequest", message: /another test broker/ });

  const running = await endless.send();
  await began;
  await first.stop();
  assert.throws(() => first.connect(app), { name: "BadRequest", message: /stopped/ });

  second.connect(app);
  await assert.rejects(running.status(), { name: "TaskNotFound" });
  const { id } = await order.send();
  assert.equal(await new App({ address: second.address }).handle(id).status(), "pending");
});
